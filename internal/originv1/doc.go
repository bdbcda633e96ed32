// Package originv1 is the generated code of proto/millrace/origin/v1, the calls of the hosts of `run --ssh`.
// It decides nothing: package origin has both ends.
package originv1
