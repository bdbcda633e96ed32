// Package differential compares random jobs with DuckDB. One seed determines a job's data, how its files are
// written (format, dialect, compression, folders, line endings), how they are cut and partitioned, the
// tables to join, a chain of queries, programs and Go functions, and where the result goes. The job runs
// on an embedded cluster, or on a fleet whose workers are killed. DuckDB does the same work over all of
// the data at once. Both answers must have the same names, types and values, and the same order if the
// order is defined. A job with a query then runs again with several batches in one slot, to show that no
// batch depends on the previous one.
//
// DuckDB alone decides what is right. This package generates the data and gives it to DuckDB as literals.
// Before the job runs, DuckDB's own readers must find the same data in the files. The expected answer
// doesn't depend on any of Millrace's readers or writers.
//
//	make combos SEEDS=10000                       # this many jobs
//	go test ./internal/tests/differential -run TestSeeds -seed=17 -seeds=1
//
// TestBucketParquet_RandomJobsMatchDuckDB takes the same flags, and reads its files through S3.
//
// A failing job is shrunk for as long as it fails in the same way. It is then saved in a folder with its
// job file, its input and the expected answer. The test prints a command that runs it again:
//
//	go test ./internal/tests/differential -run TestSavedJob_MatchesDuckDB -job=/tmp/millrace-combos/17
//	go run ./internal/tests/differential/millrace run --explain /tmp/millrace-combos/17/job.json
//
// The files of this package:
//
//   - values.go and data.go generate the data, and write.go and dialect.go write it to files.
//   - query.go generates queries, join_tables.go named tables and joins, and binding.go queries that depend
//     on DuckDB's binder.
//   - steps.go has the programs and functions, each with its equivalent in SQL.
//   - job.go assembles a job, and oracle.go computes the expected answer with DuckDB.
//   - run.go runs the job, result.go reads its result, and check.go compares the answers.
//   - shrink.go shrinks a failing job.
package differential
