// Package contract groups the rules on which clients, coordinators and workers agree. Its subpackages touch no data,
// and it has no code of its own.
//
//	jobspec        job files, and which jobs are valid
//	callspec       the limits and encodings of calls to deployed functions
//	connectorspec  what a spec says about a connector's input or output
//	formats        the table of file formats
//	placeholder    {} and its relatives in a command line or an output's name
//	resources      the cores, memory, GPUs and labels of a stage
//	retries        what a retry or a repeated key does with an earlier job
//	note           the table of errors, warnings and hints
//	advice         chooses the hints for a failure
//	redact         hides secrets in messages
//	sqlsecret      finds credentials in queries
//	renewal        when and how a login or a worker renews its certificate
//	protocol       shared versions and limits
//	rpc            the errors of services
package contract
