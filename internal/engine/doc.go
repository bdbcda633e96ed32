// Package engine groups the packages that plan jobs, and that read, process and write their data. They leave
// scheduling and gRPC to the coordinator and the worker. The package has no code of its own.
//
// In the order in which a job meets them:
//
//	planner     makes a job's plan
//	  sqlscript, catalog  turn the user's SQL into one query, and find its tables
//	  logicalplan         decides where a query may be split
//	  sqlsplit            writes the queries for the parts
//	connector   the contract of a source and a sink
//	connectors  one folder for each system: files, lakehouse (Delta and Iceberg), postgres, kafka, webhook
//	source      lists files, and opens parts of them
//	  infer               finds the format, the dialect and the columns of an input
//	  fileid              recognizes a file from one run to the next
//	  remoteparquet       fetches the parts of remote Parquet files that a query needs
//	  uploads             opens the files that a client sent with its job
//	format      converts between Arrow batches and the file formats
//	  textreader          decodes CSV, JSON and lines
//	  schema, avrofile    derive columns from Avro, Protobuf and JSON Schema, and read Avro files
//	  pages, rowgroups    encode Parquet's flat columns, and carry row groups from the workers to the client
//	processor   the contract of a step
//	  keystate            holds the states of a function that has one for each key
//	processors  the steps: sql, command, python and function; chain connects them
//	duckdb      the interface to DuckDB, whose driver is duckdb/native
//	exchange    writes and reads the outputs between stages
//	sink        commits a result, and writes files
//	stream      runs a job over an unbounded input
//	access      limits which files and addresses a job may touch
//
// # Core and drivers
//
// Every worker links these packages, except for the drivers, which a program imports through worker/drivers. The
// drivers are duckdb/native, format/avrofile, and all connectors but files. Only drivers use format/schema. Together
// they have about 26,000 lines, and docs/architecture.md lists their sizes.
//
// # Terms
//
//   - part: one sequence of records in a step's input, such as a range of a file or an output of an earlier stage.
//   - widen: to replace a column's guessed type by one that holds more values.
//   - type tag: an entry in an Arrow field's metadata that names a DuckDB type that Arrow lacks, such as HUGEINT.
//   - form (workpb.Form), or field metadata: the properties of an Arrow field that DuckDB's types can't express, such
//     as a tensor's shape.
//   - conform: to convert records to the columns of the files that an output folder already contains.
//   - invocation: one process of a program, for one item.
//   - stager: what stores an attempt's output files until they are committed.
//   - draft: a bookmark's planned commit.
//   - held record: a stream's record whose calls have failed, and that waits until another call succeeds.
//   - outage probe: a call that tests whether an outage is over.
//   - window identifier: an expression from which a window's start can be computed, such as the window's end.
//   - event time query (workpb.TimeProbe): the query that reads the time of a stream's records before the steps that
//     may drop them.
package engine
