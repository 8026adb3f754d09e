"""Logs a run's metrics and progress, and writes its report."""

from scape_gasloc.report._report import (
    CONFIG_FILE,
    REPORT_FILE,
    SUMMARY_FILE,
    RunResults,
    log_ticks,
    read_run,
    run_figure,
    summary_rows,
    svg,
    write_report,
)
