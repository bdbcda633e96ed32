// Package differential runs random jobs and compares their results with DuckDB's. One seed determines a job's data, how
// its files are written (format, dialect, compression, folders, line endings), how they are batched and partitioned,
// the tables to join, a chain of queries, programs and Go functions, and where the result goes. DuckDB does the same
// work over all of the data at once. Both results must have the same names, types and values, and the same order if the
// order is defined. A job with a query then runs again with several batches in one slot, to show that no batch depends
// on the previous one.
//
// DuckDB alone decides what is correct, so it is called the oracle. This package generates the data and gives it to
// DuckDB as literals. Before the job runs, DuckDB's own readers must find the same data in the files. The expected
// result therefore doesn't depend on any of Millrace's readers or writers.
//
// # Suites
//
// Three tests run random jobs, and accept the flags -seed and -seeds:
//
//   - TestSeeds runs them on an embedded cluster.
//   - TestWorkerKills_RandomJobsMatchDuckDB runs them on separate processes, and kills workers meanwhile.
//   - TestBucketParquet_RandomJobsMatchDuckDB reads their files through S3.
//
// The other tests apply the same comparison to fixed jobs, such as large inputs and shuffles. The standard benchmark
// queries are in the subpackage tpc.
//
//	make combos SEEDS=10000                       # this many jobs
//	go test ./internal/tests/differential -run TestSeeds -seed=17 -seeds=1
//
// # Reproducing a failure
//
// A failing job is shrunk for as long as it fails in the same way. It is then saved in a folder with its job file, its
// input and the expected result. The test prints the first of these commands, and the second shows the job's plan:
//
//	go test ./internal/tests/differential -run TestSavedJob_MatchesDuckDB -job=/tmp/millrace-combos/17
//	go run ./internal/tests/differential/millrace run --explain /tmp/millrace-combos/17/job.json
//
// # Files
//
//   - values.go and data.go generate the data, and write.go, arrow.go and dialect.go write it to files.
//   - query.go generates queries, join_tables.go joins, and binding.go queries that depend on DuckDB's binder.
//   - steps.go generates programs and calls of the functions in functions.go, each with its equivalent in SQL.
//   - job.go assembles a job, oracle.go loads its data into DuckDB, and check.go drives the check.
//   - run.go runs the job, result.go loads its result, and compare.go compares that with DuckDB's.
//   - shrink.go shrinks a failing job.
package differential
