// Package jobspec decides which jobs are valid, and reads job files. It also derives the properties of a job that
// depend only on its spec, for clients, coordinators and workers alike. It reads no input, and calls no service.
package jobspec
