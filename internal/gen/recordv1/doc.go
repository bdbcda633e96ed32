// Package recordv1 is the generated code of proto/millrace/record/v1, the header of a run's record.
// It decides nothing: package record reads and writes it.
package recordv1
