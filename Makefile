# Everyday targets:
#   make                  Build a release binary and link it as ./aikv
#   make dev              Run the debug server that the tests build, until Ctrl-C [ARGS='--port 6380']
#   make check            Check formatting, run Clippy, and run the tests that need no server process
#   make test             Run all tests, except for the long runs and those that need a reference server
#   make ha               Run three local nodes that clients use like one server, until Ctrl-C. Needs redis-cli
#   make install          Install the binary, without symbols [PREFIX=/usr/local]
#
# Builds and packages:
#   make cluster          Run three local primaries and three replicas, until Ctrl-C. Needs redis-cli
#   make image            Build the container image [IMAGE=aikv] [BINARY=FILE] [BASES=local]
#   make deb, make dist   Build a Debian package or a tarball in target/dist [BINARY=FILE]. Needs micromamba
#   make portable         Build the binary of those packages, optimized with a training run, for glibc 2.28.
#                         Takes half an hour. Needs micromamba
#   make docs             Regenerate the reference pages, the manual page and the shell completions
#   make clean            Remove all build output
#
# Checks:
#   make lint             Check formatting, run Clippy, and lint the scripts. Needs the tools of scripts/lint-scripts
#   make rustdoc          Check the links in doc comments
#   make test-compat      Compare with Redis and Valkey
#   make test-upgrade     Upgrade clusters of the last release, which it builds once [TESTS='-k NAME'] [BINARY=FILE]
#   make test-tcl         Fetch and run the Tcl suite of Redis [UNITS='unit/scan'] [REDIS_SRC=DIR] [BINARY=FILE]
#   make test-full        Run `make test` with more seeds, I/O threads, fork snapshots, cold values and the
#                         system calls of macOS
#   make test-arm64       Cross-build for arm64, and test under emulation. Needs qemu-user and a cross compiler
#   make check-packaging  Check the compose files, the Helm chart, the Grafana dashboard and the alert rules,
#                         and type-check for arm64 and macOS
#   make test-containers  Test the image and the compose files [TESTS='-k NAME']. Needs Docker Compose
#   make test-kubernetes  Test the Helm chart in the current kubectl context, which must have IMAGE
#   make test-packages    Install, upgrade and remove the package, and run the tarball. Needs Docker
#   make test-readme      Follow the README with the last commit, in a clean container. Needs Docker
#
# Long runs, which docs/development.md describes:
#   make stress           Run competing loads on AiKv and on Redis, and fail if AiKv is much worse
#                         [MINUTES=10] [SEED=N] [PAIRS=none|'TAG...'] [MODE=ha] [BINARY=FILE]
#   make sim              Simulate Raft groups, clusters and the event loop [MINUTES=10] [SEED=N|random]
#                         [SCENARIO=swarm]
#   make test-partitions  Run real clusters under network partitions [AIKV_SECONDS=90]. Needs root
#   make test-power       Start from the states that power cuts leave on ext4 [STATES=40] [SEED=N|random]
#                         [TESTS='-k NAME'] [BINARY=FILE]. Needs root and python3-fusepy
#   make test-vm          Check cgroup v2, SMB, NFS and an old CPU on Debian's kernel [TESTS='-k NAME']
#                         [BINARY=FILE]. Needs root, mmdebstrap and QEMU
#   make test-clients     Run the documented settings of client libraries through failovers [BINARY=FILE]
#                         [TESTS='lettuce shards']. Needs root, nft, HAProxy, Node, Maven and Go
#   make fuzz             Run the fuzzers, and kill servers under load [SEED=N|random]
#   make fuzz-guided      Run the coverage-guided fuzzers [FUZZ_SECONDS=300]. Needs cargo-fuzz
#   make sanitize         Test the crates that have unsafe code under AddressSanitizer
#   make sanitize-threads Test the whole server under ThreadSanitizer [TESTS='FILTER...']. Needs rust-src
#   make miri             Test the data structures under Miri. Needs a nightly toolchain with that component
#   make bench            Compare with Redis and Valkey [ROWS='--only GET --write'] [DIR=FOR_DATA] [BINARY=FILE]
#   make bench-regression Fail if a build needs over 3% more instructions or memory than BASE=FILE
#                         [BINARY=FILE]. Needs valgrind
#   make bench-search     Compare search and vector sets with Redis [CACHE=DIR]
#   make bench-stalls     Print the delays that inflated requests, long queries and TLS handshakes cause

PREFIX ?= /usr/local
CARGO ?= cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)

.PHONY: all help toolchain ha cluster check check-packaging test test-compat test-full lint rustdoc docs bench bench-stalls bench-search install deb dist fuzz fuzz-guided sanitize sim clean

# Use a symbolic link, because a copy could not be overwritten while a server is running from it.
all: toolchain
	$(CARGO) build --release -p aikv
	ln -sf $(TARGET)/release/aikv aikv

# Prints the comment at the top of this file.
help:
	@sed -n '/^#/!q; s/^# \{0,1\}//p' Makefile

# Without this check, an outdated Cargo fails to parse the manifest, and a missing C compiler fails a build script.
RUST_VERSION := $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
toolchain:
	@found=$$($(CARGO) --version 2>/dev/null | cut -d' ' -f2); \
	[ "$$(printf '%s\n' $(RUST_VERSION) "$$found" | sort -t. -k1,1n -k2,2n -k3,3n | head -1)" = $(RUST_VERSION) ] || { \
		echo "AiKv needs Rust $(RUST_VERSION) or later (found: $${found:-none}). Install it from https://rustup.rs" >&2; exit 1; }
	@$(CC) --version >/dev/null 2>&1 || { \
		echo "AiKv needs a C compiler ($(CC) was not found). On Debian: apt-get install build-essential" >&2; exit 1; }

# `cargo run` would compile the crates again, without the features of the tests. Any test target builds the server.
.PHONY: dev
dev: toolchain
	$(CARGO) test --no-run --test fuzz_frames
	$(TARGET)/debug/aikv $(ARGS)

HA_PORT ?= 7011
HA_SERVICE_PORT ?= 6381
HA_SENTINEL_PORT ?= 26381
HA_READER_PORT ?= 6391
ha: all
	scripts/local-cluster ./aikv data/local-ha $(HA_PORT) $(HA_SERVICE_PORT) $(HA_SENTINEL_PORT) $(HA_READER_PORT)

# On macOS, AirPlay listens on port 7000.
CLUSTER_PORT ?= $(if $(filter Darwin,$(shell uname)),7100,7000)
cluster: all
	scripts/local-cluster ./aikv data/local-cluster $(CLUSTER_PORT)

COMPARE = $(CARGO) bench --target-dir $(TARGET)/bench -p aikv-testkit --bench compare --

check: lint-rust
	@$(RUN_TESTS) --unit

check-packaging: all
	scripts/check-packaging ./aikv

# If CI is set, a missing need of a test fails the run, unless ALLOW_MISSING lists it.
RUN_TESTS = CARGO='$(CARGO)' scripts/run-tests --allow-missing '$(ALLOW_MISSING)'

test: toolchain
	@$(RUN_TESTS)

test-compat: toolchain
	@$(RUN_TESTS) --compat

REDIS_RELEASE := 8.12.2
REDIS_REPOSITORY ?= https://github.com/redis/redis
FETCHED_REDIS := $(TARGET)/redis-$(REDIS_RELEASE)
$(FETCHED_REDIS):
	@scripts/fetch-redis-tests $(REDIS_REPOSITORY) $(REDIS_RELEASE) $@

.PHONY: test-tcl
test-tcl: $(if $(REDIS_SRC),,$(FETCHED_REDIS)) $(or $(BINARY),all)
	@tests-tcl/run --aikv $(or $(BINARY),./aikv) --redis-src $(or $(REDIS_SRC),$(FETCHED_REDIS)) $(UNITS:%=--single %)

test-full: toolchain
	@$(RUN_TESTS) --full
	@$(RUN_TESTS) --posix

.PHONY: test-arm64
test-arm64: all
	CARGO='$(CARGO)' scripts/test-arm64 ./aikv $(TARGET)/arm64

.PHONY: image test-containers test-kubernetes
IMAGE ?= aikv
image:
	CARGO='$(CARGO)' scripts/build-image $(IMAGE) $(BINARY)

test-containers: image
	cd tests/containers && IMAGE=$(IMAGE) python3 -B -m unittest -v $(TESTS) test_migration test_server test_memory test_failover test_undo

test-kubernetes:
	cd tests/containers && IMAGE=$(IMAGE) python3 -B -m unittest -v $(TESTS) test_kubernetes

.PHONY: lint-rust lint-scripts
lint: lint-scripts lint-rust

lint-scripts:
	scripts/lint-scripts

lint-rust:
	$(CARGO) fmt --all --check
	$(CARGO) clippy --all-targets --features aikv-testkit/stress -- -D warnings

# Fails on a broken link in a doc comment. The pages include private items, so links to those are valid.
rustdoc:
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" $(CARGO) doc --no-deps --document-private-items

docs:
	AIKV_UPDATE_DOCS=1 $(CARGO) test --test in_process -- docs:: conformance::

MEASURED = AIKV_PROGRAM="$${AIKV_PROGRAM:-$(abspath $(or $(BINARY),$(TARGET)/release/aikv))}"
bench: $(or $(BINARY),all)
	$(MEASURED) $(COMPARE) $(if $(DIR),--dir '$(DIR)') $(ROWS)

.PHONY: bench-regression
bench-regression: $(if $(BASE),$(or $(BINARY),all))
	benches/compare-builds $(or $(BASE),$(error Name the earlier binary with BASE=FILE)) $(or $(BINARY),./aikv)

CACHE ?= $(TARGET)/bench-search
PYTHON ?= python3
bench-search: $(or $(BINARY),all)
	$(PYTHON) benches/compare/search/dataset.py $(CACHE)
	$(MEASURED) $(COMPARE) --search $(CACHE) $(ROWS)

bench-stalls: $(or $(BINARY),all)
	$(MEASURED) \
		$(CARGO) test --test integration -- --ignored --nocapture longest_stalls
	$(MEASURED) \
		$(CARGO) test --test integration -- --ignored --nocapture queries_under_writes
	$(CARGO) test --test integration -- --ignored --nocapture handshake_storm

install: all
	install -d $(DESTDIR)$(PREFIX)/bin
	install -s -m 755 $(TARGET)/release/aikv $(DESTDIR)$(PREFIX)/bin/aikv

.PHONY: portable test-packages test-readme
portable: toolchain
	CARGO='$(CARGO)' scripts/build-portable $(TARGET)/portable

PACKAGED := $(abspath $(or $(BINARY),$(TARGET)/portable/dist/aikv))
DIST := $(abspath $(TARGET))/dist
deb dist: $(or $(BINARY),portable)
	CARGO='$(CARGO)' scripts/package $@ $(PACKAGED) $(DIST)

test-packages: deb dist
	cd tests/containers && BINARY=$(PACKAGED) DIST=$(DIST) python3 -B -m unittest -v $(TESTS) test_packages

test-readme:
	cd tests/containers && python3 -B -m unittest -v test_readme

ifeq ($(SEED),random)
override SEED := $(strip $(shell od -An -N4 -tu4 /dev/urandom))
endif
SEEDED = AIKV_SEED=$(or $(SEED),1)
OR_SHOW_COMMAND = || { echo "To repeat this run: make $@ SEED=$(or $(SEED),1)$(if $(MINUTES), MINUTES=$(MINUTES))"; exit 1; }

# The other variables reach the program through the environment.
.PHONY: stress test-partitions
stress: all
	SEED=$(SEED) $(CARGO) run -p aikv-testkit --features stress --bin stress -- $(TARGET)/release/aikv $(TARGET)/stress

test-partitions:
	$(CARGO) test --test partitions -- --ignored --nocapture

.PHONY: test-power test-vm test-clients
TESTED := AIKV=$(abspath $(or $(BINARY),aikv))
STATES ?= 40
# The namespaces end all mounts and processes with the test. Only the system's Python finds python3-fusepy.
test-power: $(or $(BINARY),all)
	cd tests/system && $(TESTED) $(SEEDED) STATES=$(STATES) \
		REDIS=$(abspath $(or $(AIKV_REFERENCES),target/references))/redis-8 \
		unshare --mount-proc --net --pid --kill-child /usr/bin/python3 -B -m unittest -v $(TESTS) test_power

.PHONY: test-upgrade
# A release never changes, and takes as long to build as `make`, so all clones share its binary.
LAST_RELEASE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/aikv/last-release/aikv-$(shell cat tests/fixtures/last-release 2>/dev/null)
$(LAST_RELEASE):
	CARGO='$(CARGO)' scripts/build-last-release $@

test-upgrade: $(or $(BINARY),all) $(LAST_RELEASE)
	cd tests/system && $(TESTED) LAST_RELEASE=$(LAST_RELEASE) python3 -B -m unittest -v $(TESTS) test_upgrade

$(TARGET)/vm/root.img: tests/system/build-vm
	$< $(@D)

test-vm: $(TARGET)/vm/root.img $(or $(BINARY),all)
	$(TESTED) tests/system/run-in-vm $(TARGET)/vm python3 -B -m unittest -v $(TESTS) test_cpu test_memory test_volumes

test-clients: $(or $(BINARY),all)
	$(TESTED) PYTHONPATH=tests/system python3 -B tests/clients/run.py $(TARGET)/clients $(TESTS)

fuzz:
	$(SEEDED) $(CARGO) test --test fuzz_frames --test fuzz_rdb -- --ignored --nocapture $(OR_SHOW_COMMAND)
	$(SEEDED) $(CARGO) test --test integration -- --ignored --nocapture fuzz_persistence fuzz_scripts crash:: replicas_converge $(OR_SHOW_COMMAND)

# Sanitizers are unstable options of rustc. RUSTC_BOOTSTRAP enables them on the stable toolchain.
FUZZ_SECONDS ?= 300
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard tests/fuzz/guided/targets/*.rs)))
FUZZ_DIR := $(abspath $(TARGET))/fuzz
fuzz-guided:
	AIKV_CORPUS=$(FUZZ_DIR)/corpus $(CARGO) test --test fuzz_rdb guided
	cp Cargo.lock tests/fuzz/guided
	for target in $(FUZZ_TARGETS); do \
		RUSTC_BOOTSTRAP=1 $(CARGO) fuzz run --fuzz-dir tests/fuzz/guided --target-dir $(FUZZ_DIR) $$target \
			$(FUZZ_DIR)/corpus/$$target -- -max_total_time=$(FUZZ_SECONDS) -max_len=4096 -timeout=60 || exit; \
	done

# Several tests leak on purpose. The second command proves that the sanitizer is active.
SANITIZE = RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zsanitizer=address ASAN_OPTIONS=detect_leaks=0:allocator_may_return_null=1 \
	$(CARGO) test --target $(shell rustc --print host-tuple) --target-dir $(TARGET)/sanitize --lib --no-fail-fast \
	-p aikv-sys -p aikv-collections -p aikv-lua --features aikv-sys/sanitizer,corosensei/sanitizer
sanitize:
	$(SANITIZE)
	$(SANITIZE) -- --ignored use_after_free 2>&1 | grep 'ERROR: AddressSanitizer: heap-use-after-free'

.PHONY: sanitize-threads miri
sanitize-threads:
	CARGO='$(CARGO)' scripts/sanitize-threads $(TARGET)/sanitize-threads $(TESTS)

# Miri cannot run C code, which the other crates with unsafe code call. The tests read the environment, and
# several leak on purpose.
miri:
	MIRIFLAGS='-Zmiri-disable-isolation -Zmiri-ignore-leaks' $(CARGO) +nightly miri test -p aikv-collections --lib

# The simulators of one Raft group and of declarative bootstrap run first, and then the scripted scenarios of whole
# clusters. The random scenarios get the rest of the time. SCENARIO selects one of those, and skips all else.
# A failure ends no later part, and decides the exit status at the end.
SIM_MINUTES = $(or $(MINUTES),10)
SIM = AIKV_FULL=1 $(SEEDED) $(CARGO) test --profile sim --package=aikv --package=aikv-cluster
SIM_START = $(TARGET)/sim/start
SIM_FAILED = $(TARGET)/sim/failed
OR_RECORD_FAILURE = || touch $(SIM_FAILED)
sim:
	$(SIM) --lib --test cluster_sim --no-run
	rm -f $(SIM_FAILED)
	date +%s >$(SIM_START)
ifndef SCENARIO
	AIKV_SEEDS=$$((20 + 20 * $(SIM_MINUTES))) $(SIM) -p aikv-cluster --lib -- --include-ignored sim:: $(OR_RECORD_FAILURE)
	$(SIM) --test cluster_sim -- --include-ignored --skip=explore:: --skip=digest:: $(OR_RECORD_FAILURE)
endif
	AIKV_SCENARIO=$(SCENARIO) AIKV_SECONDS=$$((60 * $(SIM_MINUTES) + $$(cat $(SIM_START)) - $$(date +%s))) \
		$(SIM) --test cluster_sim -- --ignored --nocapture explore::
	@test ! -e $(SIM_FAILED) $(OR_SHOW_COMMAND)

# A refactoring must keep this output. Compare it only between builds of one toolchain.
.PHONY: sim-digest
sim-digest:
	$(SIM) --test cluster_sim -- --ignored --nocapture digest::

clean:
	$(CARGO) clean
	rm -f aikv
