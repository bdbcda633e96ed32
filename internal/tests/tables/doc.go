// Package tables has end-to-end tests for tables, databases and archives. It runs the real binary, and compares its
// results with those of other programs that read and write the same data. The suites are:
//
//   - TestTableRead and TestTableWrite, which apply the same checks to Delta Lake and Iceberg.
//   - TestDelta and TestIceberg, for what is specific to one of these formats.
//   - TestPostgresInput, which compares reads from PostgreSQL with psql.
//   - TestArchive, for zip, tar and WebDataset files.
//   - TestInput, for Avro, xz and the diagnostics of other inputs.
//
// The tests need Linux and LONG_TESTS=1. `make tables` adds Spark as a reader, Kafka, and more tables.
package tables
