// Package originv1 is the generated code of proto/millrace/origin/v1, which defines the calls that the hosts of
// `run --ssh` make to the user's machine. It decides nothing: package origin implements both the client and the
// server.
package originv1
