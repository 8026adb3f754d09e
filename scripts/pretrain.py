from scape_gasloc.commands import run

if __name__ == "__main__":
    run("train")
