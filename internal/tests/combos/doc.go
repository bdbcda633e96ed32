// Package combos compares random jobs with DuckDB. From one seed follow a job's data,
// how its files are written (format, dialect, compression, folders, ends of lines), how
// they are cut and partitioned, tables to join, a chain of queries, programs and Go
// functions, and where the result goes. The job runs on an embedded cluster, or on a
// fleet whose workers are killed; DuckDB does the same over all of the data at once,
// and both answers must be equal: names, types, values, and the order where there is
// one.
//
// What is right is decided here, by DuckDB alone: the data is made by this
// package and given to DuckDB as literals, and what DuckDB's own readers find in
// the files must be the same, before the job runs. No reader or writer of the
// project is asked.
//
//	make combos SEEDS=10000                       # this many jobs
//	go test ./internal/tests/combos -run TestSeeds -seed=17 -seeds=1
//
// TestRandomJobsOverParquetInABucket takes the same flags, and reads its files through S3.
//
// A job that fails is made smaller as long as it fails in the same way, and kept
// in a folder with its job file, its input and the answer that is right. The line
// that is printed runs it again:
//
//	go test ./internal/tests/combos -run TestAgain -job=/tmp/millrace-combos/17
//	go run ./internal/tests/combos/millrace run --explain /tmp/millrace-combos/17/job.json
//
// Where things are: values.go and data.go make the data, write.go and dialect.go the
// files, query.go queries, tables.go named tables and joins, binding.go queries that
// depend on DuckDB's binder, steps.go programs and
// functions with what they mean in SQL, job.go puts a job together, oracle.go asks
// DuckDB, run.go runs the job and result.go reads what came, check.go compares,
// shrink.go makes it smaller.
package combos
