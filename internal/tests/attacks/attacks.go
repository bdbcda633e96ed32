// Package attacks tests that no SQL job reads a file outside its worker's data roots. It puts hostile text into
// each text field of a job, and asks the kernel whether a canary file outside the roots was opened. It doesn't
// cover programs and Python functions, whose sandbox has its own tests.
package attacks
