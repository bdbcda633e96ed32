// Package client groups the packages that a user runs directly. They start, watch and display jobs, and start the
// processes of a cluster. They may import every other layer. The package has no code of its own.
//
//	cli       commands and flags
//	web       the web page
//	view      texts about jobs and workers, such as the columns of `list`
//	runner    starts a job, watches it, and emits events
//	journal   past runs: their stores, keys, locks and expiry
//	embedded  a coordinator and a worker in this process
//	origin    the user's files, for the hosts of `run --ssh`
//	pool      starts workers by ssh, Slurm, Kubernetes or a script
package client
