// Package attacks tests that no SQL job reads a file outside its worker's data roots. It puts hostile text into
// each text field of a job, and the kernel reports whether a canary file is opened. Programs and Python functions
// are outside this promise: their sandbox has tests of its own.
package attacks
