// Package canary gives a test a secret file that nothing may touch, and notices if a process does. It works only on
// Linux.
package canary
