// Package jobspec decides which jobs are valid, and reads job files. It also derives the properties of a job that
// depend only on its spec, for clients, coordinators and workers alike. It reads no input, and calls no service.
//
// The entry points are ParseJob for a job file, Check for a spec, and ComputeIdentity for comparing jobs. A validation
// error is a Fault, which names its field by a path such as "stages[0].command".
package jobspec
