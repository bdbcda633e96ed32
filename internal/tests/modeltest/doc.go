// Package modeltest tests what a command does to the result of earlier commands. It runs generated sequences
// of steps with the real binary, and compares the destination with a model after each step. It also runs the
// matrix of all inputs, steps, outputs and modes.
//
// The rule for a sequence: either a write is refused and changes nothing, or every reader afterwards sees
// exactly the rows that the user intended.
//
//   - write_model_test.go says which rows a write should produce, and which writes must be accepted or refused.
//   - write_steps_test.go has the table of steps. To add a kind of step, add a row there.
//   - write_generate_test.go generates random columns, values and flags.
//   - folder_test.go and postgres_table_test.go are the destinations.
//   - environment_test.go runs the processes, and tripwire_test.go kills them.
//   - matrix_test.go has the matrix, and lists the combinations that may be refused.
//
// A story is a sequence about one job. The job fails, is interrupted or is killed, and is continued by `retry`
// or by its key. For each record, the job calls a test service. The rule for a story: the final output has
// every record once, and only the calls of unfinished batches are repeated.
//
//   - retry_test.go has the steps, and checks the output.
//   - retry_user_test.go generates the commands, and the changes between them.
//   - retry_service_test.go answers and counts the job's calls, and has the table of faults.
//   - retry_attempt_test.go runs one command, and has the table of ways to stop it.
//
// A routine is a sequence of --incremental runs. The rule for a routine: after a run, the output equals DuckDB's
// answer over all records that the runs have found. A run may instead be refused. It must then change nothing,
// and following its advice must make the output right again.
//
//   - incremental_test.go has the table of jobs, runs them, and checks the output.
//   - incremental_events_test.go has the tables of what happens between two runs.
//   - incremental_model_test.go says which records are new.
//
// An errand is a routine whose job pays for a call for each file, line, value or record. Calls fail and recover,
// outputs are deleted or exist already, files are corrected, and the command is mended. The rule for an errand: after
// each run, the status, the output and the paid calls are exactly those of the model, and the run names all that it
// leaves out. Routines and errands usually follow the first remedy of a note.
//
//   - paid_call_test.go has the table of what happens between two runs, runs the job, and checks it.
//   - paid_call_model_test.go says what a run should do.
//
// `make sequences routines` runs the tests at full size. A failure prints its commands, and the -rapid.seed that
// reproduces it. The tests need Linux.
package modeltest
