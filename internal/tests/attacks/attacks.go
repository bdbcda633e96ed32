// Package attacks tests that no SQL job reads a file outside its worker's data roots. It puts hostile text into
// each text field of a job, and the kernel reports whether a canary file is opened. It doesn't cover programs and
// Python functions, whose sandbox has its own tests.
package attacks
