# make            Build a release binary and link it as ./aikv.
# make ha         Run three local nodes that clients use like one server, until Ctrl-C. Needs redis-cli.
# make cluster    Run a local cluster of three primaries and three replicas until Ctrl-C. Needs redis-cli.
# make check      Check formatting, run Clippy, and run the tests that need no server process.
# make test       Run all tests, except for the long runs and the tests that need a reference server.
# make test-compat [REDIS_SRC=DIR]
#                 Run the tests that compare AiKv with Redis and Valkey (see scripts/install-references), and
#                 the Tcl suite of the Redis source tree DIR.
# make test-full  Like `make test`, with more seeds, and repeated with I/O threads, fork snapshots and cold values.
# make check-packaging
#                 Check the compose files, the Helm chart, the Grafana dashboard and the alert rules. Needs
#                 python3, and uses docker-compose, helm and promtool if they are installed.
# make image [IMAGE=aikv] [BINARY=FILE] [BASES=local]
#                 Build the container image from source, or around FILE. BASES=local needs no image registry.
# make test-containers [TESTS='-k NAME']
#                 Run `make image`, then test the image and the compose files. Needs Docker Compose and python3.
# make test-kubernetes [IMAGE=aikv] [TESTS='-k NAME']
#                 Test the Helm chart in the current kubectl context, which must have IMAGE. Needs helm and python3.
# make docs       Regenerate docs/reference/config.md, docs/reference/commands.md and the shell completions in packaging/.
# make stress [MINUTES=10] [SEED=N] [PAIRS=none|'TAG...'] [MODE=single] [BINARY=FILE]
#                 Run competing loads on AiKv and on Redis, and fail if AiKv is much worse. Runs all pairs of
#                 readers and writers, and then random scenarios for MINUTES. See docs/development.md.
# make test-partitions [AIKV_SECONDS=90]
#                 Run real clusters under network partitions. Needs root, ip, nft, tc and redis-cli.
# make fuzz [SEED=N|random]
#                 Run the fuzzers: a million requests, half a million corrupt RDB files, 40,000 scripts, and
#                 half a million commands whose results must survive replication and restarts. Then kill
#                 servers and replicas hundreds of times under load.
# make fuzz-guided [FUZZ_SECONDS=300]
#                 Run each coverage-guided fuzz target in tests/fuzz under AddressSanitizer. Needs cargo-fuzz.
# make sanitize   Run the tests of the crates that have unsafe code under AddressSanitizer.
# make sim [SEED=N|random]
#                 Run the Raft group simulator and the cluster simulator with up to $(SEEDS) seeds per scenario.
# make bench      Compare with Redis and Valkey, and fail on a regression. See benches/compare/main.rs.
# make bench-stalls
#                 Send inflated requests, and print those that block other clients longest. Then measure the
#                 delay that thousands of TLS handshakes cause.
# make bench-search CACHE=DIR
#                 Compare search and vector sets with Redis. See benches/compare/search/mod.rs.
# make profile    Record a profile for profile-guided optimization, which takes about 20 minutes. Later builds
#                 use it until `make clean` and need 5 to 15% less CPU. Installs llvm-tools with rustup.
# make install    Install the binary, without symbols, in $(PREFIX)/bin.
# make deb, make dist [BINARY=FILE]
#                 Build a Debian package or a tarball in $(TARGET)/dist, with checksums and debug symbols. Both hold
#                 the binary of `make portable`, which runs on glibc 2.28 and needs micromamba to build, or FILE.
# make test-packages [BASES=local]
#                 Install, upgrade and remove the package, and run the tarball on glibc 2.28. Needs Docker.
# make test-readme [BASES=local]
#                 Build, start and test the last commit as the README says, in a clean container. Needs Docker.

PREFIX ?= /usr/local
CARGO ?= cargo
DEV_CARGO = CARGO='$(CARGO)' scripts/dev-cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)

.PHONY: all toolchain ha cluster profile check check-packaging test test-compat test-full lint rustdoc docs bench bench-stalls bench-search install deb dist fuzz fuzz-guided sanitize sim clean

PROFILE := $(abspath $(TARGET))/profile
# A function that has changed since the profile was recorded is built without it. Do not warn about each one.
IGNORE_STALE := -Cllvm-args=-no-pgo-warn-mismatch
ifneq ($(wildcard $(PROFILE)/counts.profdata),)
all ha cluster check-packaging install: export RUSTFLAGS := $(RUSTFLAGS) -Cprofile-use=$(PROFILE)/counts.profdata $(IGNORE_STALE)
bench: export AIKV_PROFILED := yes
endif

# Use a symbolic link, because a copy could not be overwritten while a server is running from it.
all: toolchain
	$(CARGO) build --release -p aikv
	ln -sf $(TARGET)/release/aikv aikv

# Without this check, an outdated Cargo fails to parse the manifest, and a missing C compiler fails a build script.
RUST_VERSION := $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
toolchain:
	@found=$$($(CARGO) --version 2>/dev/null | cut -d' ' -f2); \
	[ "$$(printf '%s\n' $(RUST_VERSION) "$$found" | sort -V | head -1)" = $(RUST_VERSION) ] || { \
		echo "AiKv needs Rust $(RUST_VERSION) or later (found: $${found:-none}). Install it from https://rustup.rs" >&2; exit 1; }
	@$(CC) --version >/dev/null 2>&1 || { \
		echo "AiKv needs a C compiler ($(CC) was not found). On Debian: apt-get install build-essential" >&2; exit 1; }

HA_PORT ?= 7011
HA_SERVICE_PORT ?= 6381
ha: all
	scripts/local-cluster ./aikv data/local-ha $(HA_PORT) $(HA_SERVICE_PORT)

CLUSTER_PORT ?= 7000
cluster: all
	scripts/local-cluster ./aikv data/local-cluster $(CLUSTER_PORT)

# `cargo bench` builds its own server with the `test-util` feature, which changes the symbol hashes, so a
# profile of that binary would not match a release build. AIKV_PROGRAM therefore selects the binary of
# `cargo build --release`. A separate directory keeps benchmarks and tests from overwriting that binary.
OPTIMIZED := --profile release --target-dir $(TARGET)/optimized
COMPARE := $(CARGO) bench $(OPTIMIZED) --bench compare --

# Build scripts are instrumented too. Their counts are deleted before the training run.
LLVM_TOOLS = $$(rustc --print target-libdir)/../bin
profile:
	test -x $(LLVM_TOOLS)/llvm-profdata || rustup component add llvm-tools
	rm -rf $(PROFILE)
	RUSTFLAGS=-Cprofile-generate=$(PROFILE)/counts CARGO_TARGET_DIR=$(PROFILE)/build $(CARGO) build --release -p aikv
	rm -rf $(PROFILE)/counts
	AIKV_PROGRAM=$(PROFILE)/build/release/aikv $(COMPARE) --train
	$(LLVM_TOOLS)/llvm-profdata merge -o $(PROFILE)/counts.profdata $(PROFILE)/counts
	rm -rf $(PROFILE)/build $(PROFILE)/counts
	$(MAKE) all

check: lint
	@$(RUN_TESTS) --unit

check-packaging: all
	scripts/check-packaging ./aikv

# If CI is set, a missing need of a test fails the run, unless ALLOW_MISSING lists it.
RUN_TESTS = CARGO='$(CARGO)' scripts/run-tests --allow-missing '$(ALLOW_MISSING)'

test: toolchain
	@$(RUN_TESTS)

test-compat: toolchain $(if $(REDIS_SRC),all)
	@$(RUN_TESTS) --compat $(if $(REDIS_SRC),--redis-src $(REDIS_SRC))

test-full: toolchain
	@$(RUN_TESTS) --full

.PHONY: image test-containers test-kubernetes
IMAGE ?= aikv
image:
	CARGO='$(CARGO)' scripts/build-image $(IMAGE) $(BINARY)

test-containers: image
	cd tests/containers && IMAGE=$(IMAGE) python3 -B -m unittest -v $(TESTS) test_migration test_server test_failover

test-kubernetes:
	cd tests/containers && IMAGE=$(IMAGE) python3 -B -m unittest -v $(TESTS) test_kubernetes

lint:
	$(CARGO) fmt --all --check
	$(DEV_CARGO) clippy --all-targets --features aikv-testkit/stress -- -D warnings

# Fails on a broken link in a doc comment. The pages include private items, so links to those are valid.
rustdoc:
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" $(DEV_CARGO) doc --no-deps --document-private-items

docs:
	AIKV_UPDATE_DOCS=1 $(DEV_CARGO) test --test in_process -- docs:: conformance::

# By default, all benchmarks run and update benches/results.md. `make bench ROWS="--only GET"` runs a subset.
ROWS ?= --write
bench: all
	AIKV_PROGRAM="$${AIKV_PROGRAM:-$(abspath $(TARGET))/release/aikv}" $(COMPARE) $(ROWS)

CACHE ?= $(TARGET)/bench-search
PYTHON ?= python3
bench-search: all
	$(PYTHON) benches/compare/search/dataset.py $(CACHE)
	AIKV_PROGRAM="$${AIKV_PROGRAM:-$(abspath $(TARGET))/release/aikv}" $(COMPARE) --search $(CACHE) $(ROWS)

bench-stalls: all
	AIKV_PROGRAM="$${AIKV_PROGRAM:-$(abspath $(TARGET))/release/aikv}" \
		$(DEV_CARGO) test --test integration -- --ignored --nocapture longest_stalls
	$(DEV_CARGO) test --test integration -- --ignored --nocapture handshake_storm

install: all
	install -D -s -m 755 $(TARGET)/release/aikv $(DESTDIR)$(PREFIX)/bin/aikv

.PHONY: portable test-packages test-readme
portable: toolchain
	CARGO='$(CARGO)' scripts/build-portable $(TARGET)/portable

PACKAGED := $(abspath $(or $(BINARY),$(TARGET)/portable/release/aikv))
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
OR_SHOW_COMMAND = || { echo "To repeat this run: make $@ SEED=$(or $(SEED),1)$(if $(filter sim,$@), SEEDS=$(SEEDS))"; exit 1; }

# The other variables reach the program through the environment.
.PHONY: stress test-partitions
stress: all
	scripts/install-references redis-8
	SEED=$(SEED) $(DEV_CARGO) run -p aikv-testkit --features stress --bin stress -- $(TARGET)/release/aikv $(TARGET)/stress

test-partitions:
	$(DEV_CARGO) test --test partitions -- --ignored --nocapture

fuzz:
	$(SEEDED) $(DEV_CARGO) test --test fuzz_frames --test fuzz_rdb -- --ignored --nocapture $(OR_SHOW_COMMAND)
	$(SEEDED) $(DEV_CARGO) test --test integration -- --ignored --nocapture fuzz_ crash:: replicas_converge $(OR_SHOW_COMMAND)

# Sanitizers are unstable options of rustc. RUSTC_BOOTSTRAP enables them on the stable toolchain.
FUZZ_SECONDS ?= 300
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard tests/fuzz/targets/*.rs)))
FUZZ_DIR := $(abspath $(TARGET))/fuzz
fuzz-guided:
	AIKV_CORPUS=$(FUZZ_DIR)/corpus $(DEV_CARGO) test --test fuzz_rdb guided
	cp Cargo.lock tests/fuzz
	for target in $(FUZZ_TARGETS); do \
		RUSTC_BOOTSTRAP=1 $(CARGO) fuzz run --fuzz-dir tests/fuzz --target-dir $(FUZZ_DIR) $$target \
			$(FUZZ_DIR)/corpus/$$target -- -max_total_time=$(FUZZ_SECONDS) -max_len=4096 -timeout=60 || exit; \
	done

# Several tests leak on purpose. The second command proves that the sanitizer is active.
SANITIZE = RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zsanitizer=address ASAN_OPTIONS=detect_leaks=0:allocator_may_return_null=1 \
	$(CARGO) test --target $(shell rustc --print host-tuple) --target-dir $(TARGET)/sanitize --lib --no-fail-fast \
	-p aikv-sys -p aikv-collections -p aikv-lua --features aikv-sys/sanitizer,corosensei/sanitizer
sanitize:
	$(SANITIZE)
	$(SANITIZE) -- --ignored use_after_free 2>&1 | grep 'ERROR: AddressSanitizer: heap-use-after-free'

SEEDS ?= 10000

# The first two commands run the simulators of one Raft group and of declarative bootstrap.
sim:
	$(SEEDED) AIKV_SEEDS=$(SEEDS) $(CARGO) test $(OPTIMIZED) -p aikv-cluster --lib -- --nocapture sim:: $(OR_SHOW_COMMAND)
	$(CARGO) test $(OPTIMIZED) -p aikv-cluster --lib -- --ignored --nocapture every_rule_is_needed
	$(SEEDED) AIKV_SEEDS=$(SEEDS) $(CARGO) test $(OPTIMIZED) --test cluster_sim -- --include-ignored --nocapture $(OR_SHOW_COMMAND)

clean:
	$(CARGO) clean
	rm -f aikv
