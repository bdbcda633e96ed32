// Package base has no code of its own. Its subpackages are small helpers that know nothing about jobs, and import no
// other layer.
//
//	awake      a clock that stands still during Ctrl-Z
//	buildid    identifies the build of the running binary
//	connlimit  bounds the connections that a process accepts
//	durable    publishes a file so that it survives a power cut
//	linkwait   measures the time spent waiting for the network
//	location   what a path or a URL means
//	login      reads the folder that millrace login saves
//	mtls       what a certificate grants
//	private    whether a file belongs to this user, and where the user's state is kept
//	sameuser   whether a connection comes from this user
//	sqlname    whether two names of columns are equal
//	sqltype    which of DuckDB's types holds the values of which other
package base
