# `make` alone prints this help.

SEEDS ?= 10000
TOOL = go tool -modfile=scripts/tools/go.mod

# These targets and the demo use the same Go flags, so that they share compiled packages.
TEST_TARGETS = test skipped long long-cli smoke race race-quick sim sim-rules sim-compare combos sequences routines attacks tpc rounds buckets tables \
	inputs pools vm fleet chaos streams alerts large upgrade fuzz lint proto clients nocgo macos python python-short pythons notebook pictures test-env

# Compile without debug information, and libraries without inlining, which halves the time. The binaries are
# slower as a result, so builds, releases and benchmarks must not use these flags.
TEST_GOFLAGS = '-gcflags=all=-l -dwarf=false' -gcflags=std=-dwarf=false -gcflags=github.com/millrace/...=-dwarf=false
# Share compiled packages between clones in different folders, and between the builds with and without cgo.
TEST_GOFLAGS += -trimpath -buildvcs=false -tags=netgo,osusergo
# `make lint` runs vet, so the tests need not repeat it.
TEST_GOFLAGS += -vet=off -timeout=60m
# Collect garbage less often in the compiler and the linker. -toolexec keeps GOGC from the tests, which measure memory.
TEST_GOFLAGS += '-toolexec=env GOGC=400'
# Linking is the largest cost of the quick tests, so use a faster linker if one is installed.
FAST_LINKER := $(if $(shell command -v ld.mold),mold,$(if $(shell command -v ld.gold),gold))
TEST_GOFLAGS += '-ldflags=-w$(if $(FAST_LINKER), -extldflags=-fuse-ld=$(FAST_LINKER))'

demo $(TEST_TARGETS): export GOFLAGS := $(shell go env GOFLAGS 2>/dev/null) $(TEST_GOFLAGS)
# .ci/install puts some tools into this folder.
$(TEST_TARGETS): export PATH := $(PATH):$(HOME)/.cache/millrace/tools/bin
# Avoid UTC, in which a time with a zone looks the same as one without.
$(TEST_TARGETS): export TZ = America/St_Johns
# Use the files of other projects' test suites if they are next to the checkout (see internal/tests/corpus).
$(TEST_TARGETS): export TEST_CORPUS ?= $(realpath ../shared/data)
# By default, every process with the race detector sleeps for a second when it exits.
export GORACE ?= atexit_sleep_ms=0

.DEFAULT_GOAL := help
.PHONY: $(TEST_TARGETS) help check-compilers demo build release image generate macos-sql wheel bench check

help: ## Print this help.
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "make %-11s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# Without a C compiler, Go silently turns cgo off, and the binary would have no SQL.
check-compilers:
	@command -v go >/dev/null || { echo "Go is not installed; get version 1.26 or later from https://go.dev/dl" >&2; exit 1; }
	@[ "$$CGO_ENABLED" = 0 ] || for compiler in "$$(go env CC)" "$$(go env CXX)"; do $$compiler --version >/dev/null 2>&1 || \
		{ echo "cannot run the compiler $$compiler, which SQL needs; install g++, or set CC and CXX to other compilers" >&2; exit 1; }; done

demo: check-compilers ## Run a job on a local cluster, kill a worker, add another, and check the result.
	@[ "$$(go env CGO_ENABLED)" = 1 ] || { echo "the demo runs SQL, which needs cgo; set CGO_ENABLED=1" >&2; exit 1; }
	@echo "Building bin/demo/millrace. The first build takes several minutes."
	go build -o bin/demo/millrace ./cmd/millrace
	@PATH="$(CURDIR)/bin/demo:$$PATH" scripts/demo bin/demo/report.html

build: check-compilers ## Build the optimized binary into bin/.
	go build -o bin/millrace ./cmd/millrace

release: ## Build archives, wheels and Debian packages for Linux into dist/ (ARCH=amd64 for one).
	scripts/release $(ARCH)

image: ## Build a container image without a daemon (IMAGE=name to push, BASE=image, PROGRAM=file).
	scripts/image

# These packages have only long tests, so `make test` doesn't spend seconds on linking each of them.
LONG_PACKAGES = %/tests/tables %/tests/modeltest %/tests/loadtest %/tests/differential/tpc
# examples/service is a module of its own, which ./... doesn't reach. Naming its files builds them in this module,
# so that the packages they import are not compiled a second time. `make lint` checks the example's own go.mod.
TEST_SERVICE = go test examples/service/*.go
# Many tests wait for other processes, so two packages at a time would leave a machine with two cores partly idle.
MORE_PACKAGES = $(if $(filter 2,$(shell nproc 2>/dev/null)),-p=4)

# go test prints results in the order of its arguments, and tests a package only once.
test: check-compilers ## Run the quick tests, beginning with the coordinator, the worker and real clusters.
	@go test $(MORE_PACKAGES) ./coordinator/... ./worker/... ./internal/tests/e2e ./internal/cluster/... \
		$(filter-out $(LONG_PACKAGES),$(shell go list -e ./...))
	$(TEST_SERVICE)

test-env: ## Print the variables of the test targets for eval, so that a plain go test shares their compiled packages.
	@bash -c 'declare -p GOFLAGS PATH TZ TEST_CORPUS'

skipped: ## Run the quick tests, and name those that they skip, above their package.
	go test -v ./... | awk '/^ *--- SKIP|^ok|^FAIL/; /^FAIL/ {failed = 1} END {exit failed}'

PKG = ./...
RUN =
long: ## Run the quick and long tests at their large sizes (PKG=packages and RUN=pattern select some).
	LONG_TESTS=1 go test $(PKG) -run '$(value RUN)'
	$(if $(filter ./...,$(PKG)),$(TEST_SERVICE) -run '$(value RUN)')

# `make test` already runs TestDocs and TestEndToEnd, which are the only quick tests here that take any time.
long-cli: ## Run the long tests of the command line, except the costly ones.
	LONG_TESTS=1 go test -short -skip '^Test(Docs|EndToEnd)_' ./internal/client/cli

SMOKE_TESTS = TestLauncher_LocalReplacesKilledWorkers TestFailover_RerunsOnlyUnacknowledgedBatches TestShuffle_RepairStoresOnlyLostOutputs \
	TestStream_ResumesOnCluster TestSandbox_OutSymlinkLeaksNoWorkerFile TestGuide_ReadmeRunsAsWritten TestExample_DemoCleansUpAfterCtrlC \
	TestUpgrade_ResumesPostgresJobs
smoke: ## Run a few long tests with real clusters: up local, a failover, a lost shuffle output, a stream, the sandbox.
	scripts/named-tests ./internal/tests/e2e $(SMOKE_TESTS)

race: ## Run the quick and long tests with the race detector and -short (PKG=packages selects some).
	LONG_TESTS=1 scripts/race '$(PKG)' -short

# The two skipped tests take minutes with the race detector, so they are left to `make race`.
race-quick: ## Run the quick tests of the coordinator, the worker and internal/cluster with the race detector.
	scripts/race './coordinator/... ./worker/... ./internal/cluster/...' \
		-skip 'TestReadResult_SlowReaderGetsDataOrClearError|TestStoreOutage_SubmitFailsIfOnlyJobObjectsAreUnavailable'

sim: ## Run the simulation over SEEDS seeds, and with 1,000 workers that keep being lost.
	go test ./internal/tests/sim -run TestSeeds -seeds=$(SEEDS) -timeout 0
	go test ./coordinator/log/consensus -run TestSeeds -seeds=$(SEEDS) -timeout 0
	go test ./internal/tests/sim -run TestChurn_JobsFinishWithLittleWastedWork -full-churn -v -timeout 30m

sim-rules: ## Switch off each optional rule of the scheduler, and check that its workload gets worse.
	go test ./internal/tests/sim -run TestRules -rules=all -v -timeout 30m

sim-compare: SEEDS = 500
sim-compare: ## Compare the ledger's simulated decisions at OLD=revision and in the working tree (NEW=revision, SEEDS=500).
	scripts/sim-compare $(SEEDS) '$(OLD)' '$(NEW)'

combos: ## Compare SEEDS random jobs with DuckDB.
	GOGC=400 go test ./internal/tests/differential -run 'TestSeeds|TestKilledMerges' -seeds=$(SEEDS) -timeout 0

SEQUENCES = LONG_TESTS=1 go test ./internal/tests/modeltest -v -timeout 0 -rapid.seed=0
BRIEFLY = awk '!/^ *(=== |--- PASS)|rapid. draw/; /^FAIL/ {failed = 1} END {exit failed}'
sequences: ## Compare 2,800 sequences of writes, retries and kills with a model, and run every input into every output.
	$(SEQUENCES) -exec 'env TMPDIR=/dev/shm' -run TestWrites_MatchModelInFolder -lanes=8 -rapid.checks=250 | $(BRIEFLY)
	$(SEQUENCES) -run 'TestWrites_MatchModelIn(Bucket|Postgres)|TestMatrix_' -lanes=2 -rapid.checks=100 -all-cells | $(BRIEFLY)
	$(SEQUENCES) -run TestRetries_ -lanes=4 -rapid.checks=50 | $(BRIEFLY)

routines: ## Compare 3,300 sequences of incremental runs with models, and find one new file among 100,000.
	LONG_TESTS=1 go test ./internal/client/cli -run TestIncremental_OpensOnlyNewFile -known-files=100000
	$(SEQUENCES) -exec 'env TMPDIR=/dev/shm' -run TestIncremental_MatchesModelLocally -lanes=4 -rapid.checks=500 | $(BRIEFLY)
	$(SEQUENCES) -run TestIncremental_MatchesModelOnCluster -lanes=2 -rapid.checks=100 | $(BRIEFLY)
	$(SEQUENCES) -exec 'env TMPDIR=/dev/shm' -run TestPaidCalls_MatchModelLocally -lanes=4 -rapid.checks=250 | $(BRIEFLY)
	$(SEQUENCES) -run TestPaidCalls_MatchModelOnCluster -lanes=2 -rapid.checks=50 | $(BRIEFLY)

attacks: ## Try to read a file outside the data roots with 20,000 hostile SQL jobs.
	LONG_TESTS=1 go test ./internal/tests/attacks -v -jobs=20000 -timeout 0

tpc: ## Compare the queries of TPC-H, TPC-DS and ClickBench's shapes with DuckDB.
	LONG_TESTS=1 GOGC=400 go test ./internal/tests/differential/tpc -all -every-way -v -timeout 0 | $(BRIEFLY)

rounds: ## Compare random iterations with DuckDB, and 1,000 rounds of PageRank whose processes are killed.
	LONG_TESTS=1 go test ./internal/client/cli -run TestIteration_RandomJobsMatchUnrolledQuery -iterations=100 -timeout 0
	LONG_TESTS=1 go test ./internal/tests/e2e -run TestQuery_PageRankSurvivesKills -pagerank-rounds=1000 -v -timeout 0

buckets: ## Test buckets at full size: 100,000 objects, and a fault at every request.
	LONG_TESTS=1 BUCKET_TESTS=full go test -run Bucket -timeout 0 ./...

tables: ## Test Delta and Iceberg tables with Spark as a reader, a killed stream from Kafka, and more histories.
	servers=$$(scripts/servers spark) && SPARK_JARS=$$servers/spark SPARK_PYTHON=$$servers/spark-python/bin/python \
		LONG_TESTS=1 go test ./internal/tests/tables -kafka -every-table -parallel 2 -timeout 0
	LONG_TESTS=1 go test ./internal/engine/connectors/lakehouse/delta -histories=30 -timeout 0

inputs: ## Test sources at full size: a split of 5 GB, and archives on an ssh host.
	SPLIT_TESTS=full scripts/python check tests/test_splits.py -k memory -rP
	LONG_TESTS=1 go test ./internal/tests/tables -run TestArchive_ReadsOverSSH -archives-over-ssh

pools: ## Test pools on real sshd hosts, Slurm and Kubernetes. It needs root (see scripts/hosts).
	LONG_TESTS=1 POOL_TESTS=full go test -v -run '^TestPool' -parallel 6 -timeout 0 ./internal/tests/e2e

vm: ## Install the Debian package on three virtual hosts, follow the guide, and cut their power (RUN=pattern). It needs root.
	image=$$(scripts/hosts/vm-image) && LONG_TESTS=1 go test ./internal/tests/e2e -v -exec 'unshare --net' \
		-run '^TestVM_InstalledClusterSurvivesHostFaults$$/($(value RUN))' -vm-image="$$image" -program='$(abspath $(PROGRAM))'

WORKERS = 200
# This test measures costs, so it runs an optimized binary, which is built without the tests' Go flags.
fleet: ## Grow a cluster to 200 workers, then kill, partition and drain them (WORKERS=n, RUN=phase, PROGRAM=file). It needs root.
	$(if $(PROGRAM),,GOFLAGS= go build -o bin/millrace ./cmd/millrace)
	LONG_TESTS=1 go test ./internal/tests/e2e -v -exec '"$(abspath scripts/hosts/isolate)"' -timeout 15m \
		-run '^TestFleet_GrowsAndSurvivesShocks$$/($(value RUN))' -fleet-workers=$(WORKERS) -program='$(abspath $(or $(PROGRAM),bin/millrace))'

DURATION = 10m
SEED = 0
chaos: ## Check that jobs end with exact results under random faults (DURATION=10m, SEED=n, PROGRAM=file). It needs root.
	LONG_TESTS=1 go test ./internal/tests/e2e -v -run '^TestChaos_JobsEndExactlyUnderRandomFaults$$' -timeout 0 \
		-chaos=$(DURATION) -chaos-seed=$(SEED) -program='$(abspath $(PROGRAM))'

streams: ## Compare streams with batch jobs; kill and freeze workers, leaders, Kafka and PostgreSQL under streams; stop a called service; append for ten minutes.
	$(SEQUENCES) -run TestStreams_ -lanes=2 -rapid.checks=25 | $(BRIEFLY)
	LONG_TESTS=1 go test ./internal/tests/e2e -v -run '^TestStream_ExecutorsDeliverExactlyOnceUnderFaults' -all-stream-faults -timeout 0
	LONG_TESTS=1 go test ./internal/tests/e2e -v -run '^TestStream_OutlastsServiceOutage' -outage 5m -timeout 0
	LONG_TESTS=1 go test ./internal/tests/e2e -v -run '^TestStream_SteadyLoad' -steady-load -timeout 0

PROMETHEUS = $(HOME)/.cache/millrace/prometheus
alerts: ## Let a real Prometheus fire the alerts of streams, jobs, pools, workers and the store. It needs root.
	[ -d $(PROMETHEUS) ] || micromamba create --quiet -y -p $(PROMETHEUS) -c conda-forge prometheus
	LONG_TESTS=1 go test ./internal/tests/alerts
	LONG_TESTS=1 go test ./internal/client/cli -v -run TestAlerts_FireInRealPrometheus -prometheus $(PROMETHEUS)/bin/prometheus -timeout 0

large: ## Compare jobs over 100 MB with DuckDB, and over 40 MB with the race detector.
	go test ./internal/tests/differential -run TestLargeInput_MatchesDuckDB -large=100
	go test -race ./internal/tests/differential -run TestLargeInput_MatchesDuckDB -large=40

fuzz: ## Run every fuzz target for a while (FUZZTIME=20s).
	scripts/fuzz

lint: ## Check the format and one action per line; run vet with and without cgo, staticcheck and actionlint.
	@test -z "$$(gofmt -l $$(git ls-files '*.go'))" || { gofmt -d $$(git ls-files '*.go'); exit 1; }
	@go run ./scripts/lint $$(git ls-files '*.go')
	go vet ./...
	CGO_ENABLED=0 go vet ./...
	$(TOOL) staticcheck ./...
	go -C examples/service vet ./...
	@go -C examples/service mod tidy -diff || { echo "run: go -C examples/service mod tidy" >&2; exit 1; }
	go -C scripts/bench/peers vet ./...
	@go -C scripts/bench/peers mod tidy -diff || { echo "run: go -C scripts/bench/peers mod tidy" >&2; exit 1; }
	@if command -v actionlint >/dev/null; then actionlint; else echo "actionlint is not installed, so the workflows were not checked"; fi

FROM = fe9d0e2ef
upgrade: ## Upgrade a running cluster from the last release (FROM=revision for another), also to a simulated next version.
	scripts/upgrade $(FROM)

proto: ## Check the contract: lint, format, names in Java, breaking changes, generated code.
	scripts/check-proto

clients: ## Compile the API as Java, TypeScript and C++, and run the example clients while their leaders are killed.
	scripts/clients

generate: ## Generate code from the contract.
	$(TOOL) buf generate
	go generate ./internal/contract/jobspec
	scripts/python stubs

# Only the packages that depend on internal/engine/duckdb differ without cgo.
nocgo: export CGO_ENABLED = 0
nocgo: ## Test the build without cgo, which has everything but SQL.
	LONG_TESTS=1 go test -short $$(go list -test -f '{{.ImportPath}} {{.Deps}}' ./internal/tests/e2e ./worker/... ./internal/client/cli/... ./internal/client/embedded ./internal/engine/... | \
		sed -n 's|\.test \[.*/engine/duckdb.*||p')

macos: ## Compile for macOS, without cgo.
	CGO_ENABLED=0 GOOS=darwin GOARCH=arm64 go build -o /dev/null ./cmd/millrace

macos-sql: ## Compile and link for macOS with SQL, with Zig's compiler, into bin/.
	scripts/macos

python: ## Check Python code with ruff and mypy, and run the package's tests and the examples in its docs.
	scripts/python check

python-short: ## Do the same as make python, but skip the costly tests.
	scripts/python check -m 'not costly'

pythons: ## Test the Python package with the oldest and the newest Python (VERSIONS=3.12 for others).
	scripts/python versions $(VERSIONS)

notebook: ## Run examples/notebook, with a real model and a cluster.
	scripts/python notebook

wheel: ## Build the release for this processor, and try it without Go.
	scripts/release $$(go env GOHOSTARCH)

pictures: ## Take the docs' pictures of the web page; those of all views go into bin/pictures.
	mkdir -p bin/pictures
	LONG_TESTS=1 go test ./internal/tests/e2e -run TestBrowser_ -pictures "$(CURDIR)/bin/pictures"
	cp bin/pictures/job-light.png bin/pictures/cluster-light.png bin/pictures/demo-timeline.png docs/pictures

bench: ## Measure: ratios against other programs, side by side.
	go run ./scripts/bench

# `long` includes the quick tests. CI=true makes some tests fail, instead of being skipped, when a tool is missing.
# Python's own folder comes first on the PATH, because a version manager's wrapper for uv cannot run in the sandbox.
check: ## Install the servers, and run the linters, all quick and long tests, and the other builds. It needs root.
	.ci/install all
	CI=true PATH="$$(python3 -c 'import os, sys; print(os.path.dirname(sys.executable))'):$$PATH" \
		$(MAKE) --keep-going lint proto python long clients race nocgo macos large upgrade vm
