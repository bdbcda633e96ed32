// Package jobspec decides which jobs are valid, and reads job files. It also answers the questions about a job
// that need only its spec, for clients, coordinators and workers alike. It reads no input, and calls no service.
package jobspec
