// Package contract has no code of its own. Its subpackages have the rules on which clients, coordinators and workers
// agree. They touch no data.
//
//	jobspec      job files, and which jobs are valid
//	endpoint     what a spec says about a connector's input or output
//	formats      the table of file formats
//	placeholder  {} and its relatives in a command line or an output's name
//	needs        the cores, GPUs and labels of a stage
//	retries      what a retry or a repeated key does with an earlier job
//	note         the table of errors, warnings and hints
//	advice       chooses the hints for a failure
//	mask         hides secrets in messages
//	sqlsecret    finds credentials in queries
//	protocol     shared versions and limits
//	rpc          the errors of services
package contract
