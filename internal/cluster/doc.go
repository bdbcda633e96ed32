// Package cluster has no code of its own. Its subpackages connect the processes of a cluster, and keep them running.
// They decide nothing about jobs.
//
//	gossip      finds members, and notices their failures
//	identity    certificates, tokens and bans
//	shuffle     passes the outputs of an exchange from worker to worker
//	relay       connects a stream's driver with its executors
//	joblog      writes the logs of programs to the store
//	telemetry   spans and the log queue; its package export serves metrics and profiles
//	supervisor  restarts a worker's process
package cluster
