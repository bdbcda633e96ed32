// Package modeltest tests what a command does to the result of earlier commands. It runs random sequences of commands
// with the real binary, and compares the destination with a simple model after each step. There are five kinds of
// sequence, and a matrix of features. All of them share environment_test.go, which runs the processes, and
// tripwire_test.go, which kills a process in the middle of a commit.
//
// # Write sequences (TestWrites)
//
// Several jobs create, append to and overwrite one folder or table. Either a write is refused and changes nothing, or
// every reader afterwards sees exactly the rows that the user intended.
//
//   - write_model_test.go computes the rows that a write should produce, and whether it must be accepted.
//   - write_steps_test.go has the table of steps. To add a kind of step, add a row there.
//   - write_concurrent_test.go has the step that runs two jobs at once. The result must equal a serial order.
//   - write_generate_test.go generates random columns, values and flags.
//   - folder_test.go and postgres_table_test.go implement the destinations.
//
// # Retry sequences (TestRetries)
//
// One job fails, is interrupted or is killed, and is continued by `millrace retry` or by its key. The job calls a fake
// service for each record. The final output must contain every record once, and only the calls of unfinished batches
// may be repeated.
//
//   - retry_test.go has the steps, and checks the output.
//   - retry_user_test.go generates the commands, and the changes between them.
//   - retry_service_test.go serves and counts the job's calls, and has the table of failures.
//   - retry_attempt_test.go runs one command, and has the table of ways to interrupt it.
//
// # Incremental sequences (TestIncremental)
//
// A job runs repeatedly with --incremental while its input changes. After a run, the output must equal DuckDB's result
// over all records that the runs have found. A run may instead be refused. It must then change nothing, and applying a
// remedy that its error suggests must make the output correct again.
//
//   - incremental_test.go has the table of jobs, runs them, and checks the output.
//   - incremental_events_test.go has the tables of what happens between two runs.
//   - incremental_model_test.go decides which records are new.
//
// # Paid-call sequences (TestPaidCalls)
//
// An incremental job pays for a call for each file, line, value or record. Calls fail and recover, outputs are deleted
// or already exist, and files and the command are corrected. After each run, the exit status, the output and the paid
// calls must be exactly those of the model, and the run must report everything that it leaves out.
//
//   - paid_call_test.go has the table of what happens between two runs, runs the job, and checks it.
//   - paid_call_model_test.go predicts what a run does.
//
// # Stream sequences (TestStreams)
//
// A stream receives records with changing fields and types in random pieces, from several producers or from a log that
// is rotated, while its worker and coordinator are killed. Each record must be in a row or a dead letter, unless the
// stream has stopped before it, and the rows must equal those of a batch job over the records that were processed.
//
//   - stream_test.go has the table of queries, sends the records, and checks the results.
//   - stream_generate_test.go has the table of changing fields.
//
// # The matrix (TestMatrix)
//
// matrix_test.go runs every combination of input, step, output and mode, and lists those that must be refused.
//
// # Running the tests
//
// The tests need Linux, and LONG_TESTS=1. At full size, `make sequences` runs the write and retry sequences and the
// matrix, `make routines` runs the incremental and paid-call sequences, and `make streams` runs the stream sequences. A
// failure prints its commands, and the -rapid.seed that reproduces it.
package modeltest
