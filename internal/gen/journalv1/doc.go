// Package journalv1 is the generated code of proto/millrace/journal/v1, the header of a run's journal.
// It decides nothing: package journal reads and writes it.
package journalv1
