# make            build ./aikv (release)
# make profile    count what a server does most, in some 20 minutes (needs Rust's llvm-tools, and fetches them by
#                 rustup): with that, builds in this folder need 5 to 15 % less CPU, until `make clean`
# make test       formatting, lints, all tests (and tests-tcl, where tclsh and redis-cli are)
# make docs       write the generated pages anew: config.toml, docs/config.md, docs/commands.md
# make bench      compare with the servers that AIKV_PEERS=COMMAND:COMMAND names, or with redis-server and
#                 valkey-server, where they are on PATH, and show kevy beside them (cargo install kevy); fails when
#                 a row has become worse (tests/bench/peers.rs); AIKV_BULLMQ=FOLDER adds a real queue
# make fuzz       a million random frames (tests/fuzz_frames.rs), damaged snapshots (tests/fuzz_rdb.rs),
#                 hostile scripts (tests/fuzz_scripts.rs)
# make sim        10,000 seeds of each kind of fault for the groups of a cluster, and for whole clusters
# make install    copy the program to $(PREFIX)/bin
# make deb        a Debian package in $(TARGET)/debian (by cargo-deb, which is installed if it is missing)
# make dist       a tarball in $(TARGET)/dist with a program that runs on any Linux of this architecture (needs
#                 Rust's target for musl, and musl-gcc: rustup target add, apt-get install musl-tools)

PREFIX ?= /usr/local
CARGO ?= cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)

.PHONY: all profile test lint docs bench install deb dist fuzz sim clean

PROFILE := $(abspath $(TARGET))/profile
# What has changed since the profile was made is built without it: no need to say so for each function.
OLDER := -Cllvm-args=-no-pgo-warn-mismatch
ifneq ($(wildcard $(PROFILE)/counts.profdata),)
all install deb bench: export RUSTFLAGS := $(RUSTFLAGS) -Cprofile-use=$(PROFILE)/counts.profdata $(OLDER)
bench: export AIKV_PROFILED := yes
endif

# A link, not a copy: a running server does not stop the next build from taking its name.
all:
	$(CARGO) build --release
	ln -sf $(TARGET)/release/aikv aikv

# Counts of build scripts, which run while it builds, are of no interest.
LLVM_TOOLS = $$(rustc --print target-libdir)/../bin
profile:
	test -x $(LLVM_TOOLS)/llvm-profdata || rustup component add llvm-tools
	rm -rf $(PROFILE)
	export RUSTFLAGS=-Cprofile-generate=$(PROFILE)/counts CARGO_TARGET_DIR=$(PROFILE)/build && \
		$(CARGO) bench --bench peers --no-run && rm -rf $(PROFILE)/counts && \
		$(CARGO) bench --bench peers -- --train
	$(LLVM_TOOLS)/llvm-profdata merge -o $(PROFILE)/counts.profdata $(PROFILE)/counts
	rm -rf $(PROFILE)/build $(PROFILE)/counts
	$(MAKE) all

test: lint
	$(CARGO) test
	if [ -n "$${CI+set}" ] || { command -v tclsh && command -v redis-cli; } >/dev/null; then \
		$(MAKE) all && tests-tcl/run; \
	else echo "tests-tcl is left out: tclsh or redis-cli is missing"; fi

lint:
	$(CARGO) fmt --check
	$(CARGO) clippy --all-targets -- -D warnings

docs:
	AIKV_UPDATE_DOCS=1 $(CARGO) test --test docs --test conformance

# `make bench ROWS="--only GET"` runs some rows only; without it all are run, and docs/performance.md is written.
ROWS ?= --write
bench:
	$(CARGO) bench --bench peers -- $(ROWS)

install: all
	install -D -m 755 $(TARGET)/release/aikv $(DESTDIR)$(PREFIX)/bin/aikv

deb:
	command -v cargo-deb >/dev/null || $(CARGO) install cargo-deb --locked
	$(CARGO) deb --locked

VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
ARCH := $(shell uname -m)
STATIC := $(ARCH)-unknown-linux-musl
DIST := aikv-$(VERSION)-linux-$(ARCH)
dist:
	$(CARGO) build --release --locked --target $(STATIC)
	rm -rf $(TARGET)/dist/$(DIST)
	mkdir -p $(TARGET)/dist/$(DIST)
	cp -r $(TARGET)/$(STATIC)/release/aikv config.toml README.md LICENSE docs packaging $(TARGET)/dist/$(DIST)
	tar -C $(TARGET)/dist -czf $(TARGET)/dist/$(DIST).tar.gz $(DIST)
	@ls -lh $(TARGET)/dist/$(DIST).tar.gz

# A million random frames against the parser and every command; half a million damaged snapshots; 40,000 scripts.
fuzz:
	$(CARGO) test --test fuzz_frames --test fuzz_rdb --test fuzz_scripts -- --ignored --nocapture

SEEDS ?= 10000

sim:
	AIKV_SEEDS=$(SEEDS) $(CARGO) test --profile quick --lib cluster::sim -- --nocapture
	AIKV_SEED=1 AIKV_SEEDS=$(SEEDS) $(CARGO) test --profile quick --test fleet -- --include-ignored --nocapture

clean:
	$(CARGO) clean
	rm -f aikv
