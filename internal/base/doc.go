// Package base groups small helpers that know nothing about jobs, and import no other layer. It has no code of its own.
//
//	activeclock  provides a clock that stands still during Ctrl-Z
//	bom          removes a byte order mark
//	buildid      identifies the build of the running binary
//	connlimit    bounds the connections that a process accepts
//	doubling     computes the delays of an exponential backoff
//	durable      publishes a file so that it survives a power cut
//	fileperm     checks that a file belongs to this user, and locates the user's state folder
//	location     parses and validates paths and URLs
//	login        reads the folder that millrace login saves
//	mtls         verifies certificates, and reads the roles that they grant
//	netwait      measures the time spent waiting for the network
//	sameuser     checks that a connection comes from this user
//	shellword    quotes text for a POSIX shell
//	sleep        waits for a duration or a condition, unless a context ends first
//	sqlname      compares the names of columns as DuckDB does
//	sqltype      decides which of DuckDB's types can hold the values of another
//	strictjson   finds the values that encoding/json would silently change
package base
