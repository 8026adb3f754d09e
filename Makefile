# Every target sets up what it needs, a virtual environment of its own with the pinned versions.
# Needs make and Python 3.14.

VENV ?= .venv
PY = $(VENV)/bin/python
PIP_INSTALL = $(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-compile -c constraints.txt
# pip leaves the bytecode to the first import. Many container images forbid that, and each process then takes 5 s longer.
unexport PYTHONDONTWRITEBYTECODE
# What the tests' targets run, and further flags for pytest.
TESTS ?= tests
PYTEST_FLAGS ?=
# One process for each core, four at most: each makes 8 virtual devices and takes up to 2 GB. A process takes whole files,
# in their order, so that their fixtures are built once.
PYTEST = $(PY) -m pytest -n logical --maxprocesses 4 --dist loadfile --no-loadscope-reorder
# Where `make docs` writes.
SITE ?= build/docs
# Which tests run. test-all and test-weekly choose others, and CHOICE= takes all.
CHOICE = -m "not long"
IS_QUICK = $(findstring not long,$(CHOICE))

# Makes the environments. Another one: make PYTHON=/path/to/python3
PYTHON ?= python$(shell cat .python-version)
# The libraries need no Grain, so `make test-libraries` takes the newest Python.
NEWEST_PYTHON ?= $(firstword $(shell env -u PYENV_VERSION sh -c 'cd / && python3.15 -c "import sys; print(sys.executable)"' 2>/dev/null) $(PYTHON))

.NOTPARALLEL:
.PHONY: help demo dev test test-all test-weekly test-faults fuzz test-gpu-stub test-newest test-oldest test-libraries test-torch test-notebooks lint format docs sphinx ecosystem gpu-compile triton s3-server tunix \
	example-tunix example-maxtext clean

help:
	@echo "make demo    compare dense training, compress, SCAPE and GASLoC on a small model (about 6 minutes, no GPU)"
	@echo "make test    run the tests          (TESTS=tests/scape_gasloc/models PYTEST_FLAGS=-x)"
	@echo "make test-all     run the long tests and the other environments too (JOBS='main oldest' for some)"
	@echo "make test-weekly  run the soaks, and what depends on the outside world: the newest packages, hub models, Tunix"
	@echo "make test-faults  plant each fault of tests/faults.toml in a copy, and say which test catches it (FAULTS='sharded-*')"
	@echo "make fuzz         compare random converted losses with jax.value_and_grad (FUZZ='--count 20000')"
	@echo "make test-gpu-stub  run compress and SCAPE on JAX's CUDA backend with a stub driver (no GPU needed)"
	@echo "make test-newest  install with extras and without constraints.txt, then prepare, train, export and evaluate"
	@echo "make test-oldest  train with JAX and the oldest optax alone, and run the contract tests with that optax"
	@echo "make test-libraries  add the libraries alone to the newest JAX, and test them there (JAX=jax==0.12.2 for a given one)"
	@echo "make test-torch  test the hook for PyTorch, in an environment without JAX"
	@echo "make test-notebooks  attach to ipyparallel's engines; with CHOICE= also run the notebooks, under Slurm and ssh too"
	@echo "make lint    ruff and mypy"
	@echo "make format  let ruff repair and lay out the code"
	@echo "make docs    build the documentation site into $(SITE)"
	@echo "make ecosystem    install transformers, torch and lm-eval for the tests that compare with them"
	@echo "make gpu-compile  fetch the GPU compiler and Triton for the tests of kernels (1 GB, no GPU needed)"
	@echo "make s3-server    fetch SeaweedFS for the tests of buckets (needs micromamba, mamba or conda)"
	@echo "make example-tunix  train with Tunix's trainer and compress, in an environment of its own (1.5 GB)"
	@echo "make example-maxtext  the same with MaxText, after examples/maxtext.patch"
	@echo "make clean   remove environments and caches; runs/ is kept"

# All four runs have the same model, text, batch and settings of AdamS. scripts/bench/demo.py has tuned the dense run's
# learning rate and GASLoC's outer step, and has measured the gaps with three seeds.
DEMO_FOLDER := runs/comparison-$(shell date +%Y%m%d-%H%M%S)
DEMO_TRAIN = $(VENV)/bin/scape-gasloc train --config demo --model.n_layers 2 --model.width 64 --model.ff_width 192 \
	--data.length 64 --run.steps 4000 --schedule.learning_rate 0.002 --link.bandwidth 100mbit \
	--eval.every 500 --eval.batches 64 --log.every 250 --checkpoint.every 0
DEMO_SCAPE = --optimizer.name scape --optimizer.density 0.1
DEMO_GASLOC = --mesh.worker 4 --mesh.data 1 --outer.name gasloc --outer.topology exponential --outer.local_steps 4 \
	--outer.payload_dtype int4 --outer.learning_rate 0.7 --outer.momentum 0.5 --outer.evaluate_workers False
demo: $(VENV)/.installed-test
	$(DEMO_TRAIN) --mesh.data 4 --optimizer.name adams --run.folder $(DEMO_FOLDER)/dense
	$(DEMO_TRAIN) --mesh.data 4 --optimizer.name adams --optimizer.bits 2 --run.folder $(DEMO_FOLDER)/compress
	$(DEMO_TRAIN) --mesh.data 4 $(DEMO_SCAPE) --run.folder $(DEMO_FOLDER)/scape
	$(DEMO_TRAIN) $(DEMO_GASLOC) --optimizer.name adams --run.folder $(DEMO_FOLDER)/gasloc
	@echo
	@echo "With three seeds, the validation loss minus the dense run's was:"
	@echo "  compress  -0.005 to +0.006"
	@echo "  scape     -0.017 to -0.009"
	@echo "  gasloc    +0.049 to +0.057"
	@echo "The workers share this machine. The plot's time axis simulates slow links."
	@echo
	@$(VENV)/bin/scape-gasloc compare $(addprefix $(DEMO_FOLDER)/,dense compress scape gasloc) --out $(DEMO_FOLDER)/compare.png

# The Triton kernels are checked in its interpreter, which exists for Linux alone.
test: $(VENV)/.installed-test $(if $(filter Linux,$(shell uname)),triton)
	$(PYTEST) $(CHOICE) $(PYTEST_FLAGS) $(TESTS)

# Each job is one environment. make goes on after a failure, and names the failed jobs at its end.
JOBS ?= main $(if $(filter tests,$(TESTS)),stub oldest libraries torch notebooks)
WHOLE = CHOICE='-m "not weekly"'
REPORT = PYTEST_FLAGS='--junitxml=$(CURDIR)/.test-all/$@.xml --durations=20 $(subst ','\'',$(PYTEST_FLAGS))'
# The long files come first, so that all cores are busy to the end. Other jobs have the notebooks and the stub.
MAIN_TESTS = tests/gpu_compile tests/scripts $(wildcard tests/test_*.py) \
	tests/scape_gasloc tests/scape_jax tests/gasloc_jax tests/pallas_kernels tests/common tests/fuzz
test-all:
	@$(MAKE) --keep-going $(addprefix job-,$(JOBS))
job-main: dev ecosystem gpu-compile s3-server sphinx
	$(MAKE) test $(WHOLE) $(REPORT) TESTS="$(if $(filter tests,$(TESTS)),$(MAIN_TESTS),$(TESTS))"
job-notebooks:
	$(MAKE) test-notebooks $(WHOLE) $(REPORT)
job-stub:
	$(MAKE) test-gpu-stub $(WHOLE) $(REPORT)
job-oldest job-torch:
	$(MAKE) $(@:job-%=test-%) $(REPORT)
job-libraries:
	$(MAKE) test-libraries JAX=$(LIBRARY_JAX) LIBRARY_TESTS='$(LIBRARY_CORE_TESTS)' $(REPORT) \
		LIBRARY_WHOLE_TESTS=tests/gasloc_jax/test_processes.py

test-weekly:
	@$(MAKE) --keep-going job-weekly test-newest test-libraries
job-weekly: dev ecosystem gpu-compile s3-server tunix
	$(MAKE) test CHOICE='-m weekly' $(REPORT)

# Random losses against jax.value_and_grad, at about a second each.
fuzz: $(VENV)/.installed-test
	$(PY) -m tests.fuzz.run $(FUZZ)

test-faults: gpu-compile s3-server
	set -f; $(PY) -m tests.faults $(FAULTS)

dev: $(VENV)/.installed-dev

# With another CHOICE it takes all files of the stub.
STUB_TESTS = $(if $(IS_QUICK),TESTS=tests/gpu_stub/test_first_run.py CHOICE=,TESTS=tests/gpu_stub)
test-gpu-stub:
	$(MAKE) gpu-compile test $(STUB_TESTS)

# What a user gets today: the newest versions that pyproject.toml admits, not the pinned ones. It runs in the environment's
# folder, so that the installed package is imported. The two processes start twice, to load their programs from the cache.
# The extra eval comes last, since Transformers takes an older tokenizers, which must make the same files.
NEWEST_INSTALL = .venv-newest/bin/python -m pip install --quiet --disable-pip-version-check --no-input
PREPARE_DOCS = bin/scape-gasloc prepare --source ../docs --files '*.md' --separator '\n\n' --tokenizer train:300
TWO_PROCESSES = timeout -k 10 900 bin/scape-gasloc launch --workers 2 -- bin/scape-gasloc train
test-newest:
	"$(PYTHON)" -m venv --clear .venv-newest
	$(NEWEST_INSTALL) ".[data,swarm,wandb]"
	cd .venv-newest && bin/python -m pip list --disable-pip-version-check | grep -E '^(jax|flax|optax|orbax|tokenizers)' && \
		bin/scape-gasloc train --config tiny --run.steps 2 --data.cache data && \
		bin/scape-gasloc train --resume --run.steps 4 && \
		$(TWO_PROCESSES) --config tiny --mesh.data 2 --run.steps 2 --data.cache data && \
		$(TWO_PROCESSES) --resume --run.steps 4
	cd .venv-newest && bin/python -c "import datasets, wandb, zenoh" && $(PREPARE_DOCS) --out words && \
		bin/scape-gasloc train --config tiny --run.steps 2 --data.source words --model.vocab_size 300 --run.folder run && \
		bin/scape-gasloc export run --out model && bin/scape-gasloc generate model --tokens 4
	$(NEWEST_INSTALL) ".[data,eval]"
	cd .venv-newest && $(PREPARE_DOCS) --out again && cmp words/train.tokens again/train.tokens && \
		bin/scape-gasloc evaluate model --tokens words/validation.tokens --tasks stdlib --limit 2
	rm -rf .venv-newest

# The lower bounds in pyproject.toml that let us be installed beside other trainers. First the libraries with only JAX and that
# optax, by a script so that the installed package is imported; then, with the other dependencies, what calls these two.
oldest = $(shell sed -n 's/^ *"$(1)>=\([0-9.]*\)[,"].*/$(1)==\1/p' pyproject.toml)
OLDEST_INSTALL = .venv-oldest/bin/python -m pip install --quiet --disable-pip-version-check --no-input --no-compile \
	-c .venv-oldest/constraints.txt
OLDEST_TESTS = tests/scape_jax/test_contract.py tests/scape_jax/test_composition.py tests/gasloc_jax/test_contract.py \
	tests/scape_jax/test_whiten.py tests/scape_jax/test_whiten_workers.py \
	tests/scape_jax/test_diagnostics.py tests/scape_jax/test_wrapped.py tests/gasloc_jax/test_with_gossip_errors.py \
	tests/scape_gasloc/train/test_embedding_factor.py tests/scape_gasloc/train/test_outer.py tests/scape_gasloc/train/test_schedules.py \
	tests/scape_gasloc/models/test_hf.py
test-oldest: .venv-oldest/.complete
	.venv-oldest/bin/python -m tests.alone --hide
	$(subst $(PY),.venv-oldest/bin/python,$(PYTEST)) $(PYTEST_FLAGS) $(OLDEST_TESTS)
.venv-oldest/.complete: pyproject.toml constraints.txt
	"$(PYTHON)" -m venv --clear $(@D)
	sed -E '/^(optax|safetensors)==/d' constraints.txt > $(@D)/constraints.txt
	$(OLDEST_INSTALL) jax "$(call oldest,optax)"
	$(OLDEST_INSTALL) --no-deps .
	$(@D)/bin/python tests/alone.py
	$(OLDEST_INSTALL) -e ".[test]" "$(call oldest,optax)" "$(call oldest,safetensors)"
	@touch "$@"

# The libraries beside a user's JAX: pip must leave all that is there as it is, and add three packages at most. The tests run
# from a copy, so that they import what was installed; those that need Flax or the trainer are skipped. The newest
# GPU compiler gets the kernels, and the stub driver launches them. An environment with a named version of JAX is kept.
JAX ?= jax
# What test-all takes: the pinned JAX, whose kernels its other jobs test, and what a new Python is most likely to break.
LIBRARY_JAX = $(shell grep '^jax==' constraints.txt)
LIBRARY_CORE_TESTS = -m "not long" tests/scape_jax/test_compat.py tests/pallas_kernels/test_compat.py \
	$(foreach name,contract reference backends,tests/scape_jax/test_$(name).py tests/gasloc_jax/test_$(name).py)
LIBRARY_TESTS ?= -m "not long" tests/scape_jax tests/gasloc_jax
# These run with their long tests.
LIBRARY_WHOLE_TESTS = tests/gpu_compile/test_cards.py tests/gpu_stub/test_kernels.py tests/pallas_kernels/test_mosaic.py \
	tests/gasloc_jax/test_processes.py
LIBRARY_PIP = .venv-libraries/bin/python -m pip --disable-pip-version-check --no-input
test-libraries: export GPU_COMPILE_DIR = $(CURDIR)/.venv-libraries/gpu
test-libraries: .venv-libraries/.has-$(shell echo '$(JAX)' | tr -cd 'a-z0-9.')
	$(if $(findstring ==,$(JAX)),,rm $<)
	$(LIBRARY_PIP) install --quiet --no-deps ./libraries
	$(MAKE) gpu-compile -o .venv-libraries/.installed-test VENV=.venv-libraries PIP_INSTALL="$(LIBRARY_PIP) install --quiet"
	cd .venv-libraries && rm -rf tests examples docs && cp -R ../tests ../examples ../docs ../pyproject.toml . && \
		export ONLY_LIBRARIES=1 && bin/python tests/alone.py && \
		$(subst $(PY),bin/python,$(PYTEST)) $(PYTEST_FLAGS) $(LIBRARY_TESTS)
	$(subst $(PY),.venv-libraries/bin/python,$(PYTEST)) $(PYTEST_FLAGS) $(LIBRARY_WHOLE_TESTS)
.venv-libraries/.has-%: libraries/pyproject.toml constraints.txt
	"$(NEWEST_PYTHON)" -m venv --clear $(@D)
	$(LIBRARY_PIP) install --quiet "$(JAX)"
	$(LIBRARY_PIP) freeze > $(@D)/before.txt
	$(LIBRARY_PIP) install --quiet ./libraries
	$(LIBRARY_PIP) freeze | diff $(@D)/before.txt - | awk '{ print } /^</ { n = 9 } /^>/ { n++ } END { exit n > 4 }'
	$(LIBRARY_PIP) check
	$(LIBRARY_PIP) install --quiet -c constraints.txt pytest pytest-xdist hypothesis eclipse-zenoh cryptography
	@touch "$@"

# The hook needs only torch, which would slow down mypy and every test process in the main environment. See `ecosystem` for
# the pins that are left out.
test-torch: .venv-torch/.complete
	.venv-torch/bin/python -m pytest --noconftest $(CHOICE) $(PYTEST_FLAGS) tests/test_torch_hook.py
.venv-torch/.complete: constraints.txt
	"$(PYTHON)" -m venv --clear $(@D)
	sed '/^# extra "cuda"/,$$d' constraints.txt > $(@D)/constraints.txt
	$(TRAINER_INSTALL) -c $(@D)/constraints.txt torch numpy pytest
	@touch "$@"

# An environment of their own, for the reason given at `sphinx`.
test-notebooks: $(if $(IS_QUICK),,gpu-compile)
	@$(MAKE) --silent .venv-notebook/.installed-test,notebook VENV=.venv-notebook
	.venv-notebook/bin/python -m pytest $(CHOICE) $(PYTEST_FLAGS) tests/notebooks

lint: $(VENV)/.installed-dev
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .
	$(PY) -m mypy

format: $(VENV)/.installed-dev
	$(PY) -m ruff check --fix .
	$(PY) -m ruff format .

# Sphinx has an environment of its own: it brings IPython, which Flax would then import in every process of the tests.
sphinx:
	@$(MAKE) --silent .venv-docs/.installed-docs VENV=.venv-docs

# Always from scratch, since Sphinx does not know when the generated pages change. The warnings are errors.
docs: sphinx
	JAX_PLATFORMS=cpu .venv-docs/bin/python -m sphinx --fresh-env --fail-on-warning --quiet --conf-dir docs . "$(SITE)"
	@echo "Open $(SITE)/index.html"

# torch for Linux asks for CUDA libraries and a Triton of its own versions, so it is installed without our pins of these:
# not into an environment that has the extra "cuda".
ecosystem: $(VENV)/.installed-test
	@[ "$(VENV)/.has-ecosystem" -nt "$(VENV)/.installed-test" ] || { \
		echo "Installing scape-gasloc[ecosystem] into $(VENV)" && \
		sed '/^# extra "cuda"/,$$d' constraints.txt > "$(VENV)/constraints-ecosystem.txt" && \
		$(subst -c constraints.txt,-c "$(VENV)/constraints-ecosystem.txt",$(PIP_INSTALL)) --no-build-isolation -e ".[ecosystem]" && \
		touch "$(VENV)/.has-ecosystem"; }

# XLA's GPU compiler for the JAX of $(VENV), and the ptxas and libdevice that it needs, in a folder of their own; Triton and
# jax-triton in a second one, since a process that sees the first has a GPU plugin. Nothing of either is installed.
# Elsewhere: GPU_COMPILE_DIR=... for this and for the tests.
GPU_COMPILER = jax-cuda13-pjrt jax-cuda13-plugin nvidia-cuda-nvcc nvidia-nvvm
GPU_TRITON = triton jax-triton
GPU_UNUSED = nvidia/cu13/bin/nvcc nvidia/cu13/bin/nvlink nvidia/cu13/bin/cudafe++ nvidia/cu13/bin/fatbinary \
	nvidia/cu13/nvvm/bin nvidia/cu13/lib triton/backends/nvidia/bin triton/backends/nvidia/lib/cupti* triton/backends/amd/lib
# Arguments: the end of the folder's name, and the packages.
fetch = folder="$${GPU_COMPILE_DIR:-.gpu-compile}/$$($(PY) -c 'import jax; print(jax.__version__)')$(1)"; \
	[ "$$folder/.complete" -nt constraints.txt ] || { \
		echo "Fetching $(2) into $$folder" && \
		rm -rf "$$folder" && \
		$(PIP_INSTALL) --no-deps --target "$$folder" $(2) && \
		(cd "$$folder" && rm -rf $(GPU_UNUSED)) && \
		touch "$$folder/.complete"; }
gpu-compile: triton
	@$(call fetch,,$(GPU_COMPILER))
triton: $(VENV)/.installed-test
	@$(call fetch,-triton,$(GPU_TRITON))

# A real S3 server for the tests of buckets, which are skipped without it. One on PATH, `weed`, does as well.
CONDA ?= $(shell command -v micromamba || command -v mamba || command -v conda)
s3-server:
	@[ -x .s3-server/bin/weed ] || [ -z "$(CONDA)" ] || \
		"$(CONDA)" create --yes --quiet --prefix "$$PWD/.s3-server" --override-channels -c conda-forge seaweedfs=4.18
	@[ -x .s3-server/bin/weed ] || command -v weed >/dev/null || echo "Buckets are not tested: that needs micromamba, mamba or conda."

# Other people's trainers, each beside this package in an environment of its own: they need other versions than ours.
TRAINER_INSTALL = $(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-input --no-compile
tunix: .venv-tunix/.complete
.venv-tunix/.complete: pyproject.toml examples/tunix-constraints.txt
	"$(PYTHON)" -m venv --clear $(@D)
	$(TRAINER_INSTALL) -c examples/tunix-constraints.txt pip setuptools wheel
	$(TRAINER_INSTALL) -c examples/tunix-constraints.txt --no-build-isolation google-tunix -e .
	@touch "$@"

example-tunix: tunix
	.venv-tunix/bin/python examples/tunix_trainer.py

.venv-maxtext/.complete: examples/maxtext-requirements.txt examples/maxtext.patch
	"$(PYTHON)" -m venv --clear $(@D)
	$(TRAINER_INSTALL) --no-deps -r examples/maxtext-requirements.txt
	$(TRAINER_INSTALL) --no-deps --no-build-isolation -e .
	patch -p1 -d $(@D)/lib/python3*/site-packages < examples/maxtext.patch
	@touch "$@"

# DECOUPLE_GCLOUD and this base configuration are MaxText's way to run without Google Cloud. MAXTEXT_FSDP: devices a worker.
# MAXTEXT_FLAGS: further settings.
MAXTEXT_FSDP ?= 1
example-maxtext: .venv-maxtext/.complete
	DECOUPLE_GCLOUD=TRUE HF_HUB_OFFLINE=1 JAX_PLATFORMS=cpu JAX_NUM_CPU_DEVICES=4 \
	.venv-maxtext/bin/python -m maxtext.trainers.pre_train.train \
		.venv-maxtext/lib/python3*/site-packages/maxtext/configs/decoupled_base_test.yml \
		hardware=cpu skip_jax_distributed_system=true enable_tensorboard=false base_output_directory=.venv-maxtext/output \
		base_emb_dim=128 base_mlp_dim=512 base_num_decoder_layers=2 base_num_query_heads=4 base_num_kv_heads=4 head_dim=32 \
		dataset_type=synthetic vocab_size=256 max_target_length=64 per_device_batch_size=4 \
		steps=20 learning_rate_schedule_steps=20 learning_rate=2e-3 \
		ici_data_parallelism=-1 ici_fsdp_parallelism=$(MAXTEXT_FSDP) gradient_clipping_threshold=0 sharding_tolerance=1.0 $(MAXTEXT_FLAGS)

# The stamp is younger than what it was made from, so the install runs again only when a dependency changes.
# Without build isolation the pinned setuptools builds the package; an isolated build would fetch any version.
$(VENV)/.installed-%: pyproject.toml constraints.txt
	@"$(PYTHON)" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 14))' || \
		{ echo "$(PYTHON) must be Python 3.14, with venv. Install it, or name it: make PYTHON=/path/to/python3" >&2; exit 1; }
	@$(PY) -c 'import sys, pip; sys.exit(sys.version_info < (3, 14))' 2>/dev/null || \
		{ echo "Making $(VENV) with $(PYTHON)"; "$(PYTHON)" -m venv --clear "$(VENV)"; }
	@echo "Installing scape-gasloc[$*] into $(VENV)"
	@$(PIP_INSTALL) pip setuptools wheel
	@$(PIP_INSTALL) --no-build-isolation -e ".[$*]"
	@touch "$@"

clean:
	rm -rf .venv .venv-docs .venv-newest .venv-oldest .venv-libraries .venv-tunix .venv-maxtext .gpu-compile \
		.venv-torch .venv-notebook .s3-server build libraries/build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .test-all .test-cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
