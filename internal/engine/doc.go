// Package engine has no code of its own. Its subpackages decide what happens to data, and know
// neither leases nor gRPC: the worker calls them for each attempt.
//
//	planner        makes a job's plan; script and catalog find a query's tables,
//	               bound decides where a query may be split, and derive writes the parts
//	connector      the contract of a source and a sink
//	connectors     one folder for each system: files, tables (Delta and Iceberg), postgres, kafka, webhook
//	describe       finds the format, the dialect and the columns of an input
//	source         lists files, and opens parts of them
//	fileid         recognizes a file from one run to the next
//	remoteparquet  fetches the parts of remote Parquet files that a query needs
//	reader         decodes CSV, JSON and lines into Arrow batches
//	format         converts between a step's input or output and the file formats; pages encodes Parquet's flat columns
//	rowgroups      carries a single Parquet file's row groups from the workers to the client
//	cmdoutput      detects JSON or CSV in a program's output
//	doneitems      tracks which invocations of a program an incremental job has done
//	processor      the contract of a step
//	processors     the steps: sql, command, python, function; chain joins them
//	keystate       the states of a function that has one for each key
//	duckdb         the SQL engine (cgo)
//	exchange       writes and reads the outputs between stages
//	sink           the protocols that commit a result, and the writing of files
//	stream         runs a job over an endless input
//	roots          confines file access to the data roots
//	sandboxdir     confines file access to the folders that programs have touched
//	network        confines connections to the allowed addresses, and each secret to its address
//	schema         converts Avro, Protobuf and JSON Schema to columns, and their values to JSON
//	avrofile       reads Avro files, with the columns that schema gives them
//	temp           temporary folders
//	uploads        the files that a client sent with its job
//
// # Terms
//
//   - form: the properties of an Arrow field that DuckDB's types can't express, such as a tensor's shape.
//   - widen: to replace a column's guessed type by one that holds more values.
//   - invocation: one process of a program, for one item.
//   - held record: a stream's record whose calls have failed, and that waits until another call succeeds.
//   - probe: a call that tests whether an outage is over.
//   - label: an expression from which a window's start can be computed, such as the window's end.
//   - time probe: the query that reads the time of a stream's records before the steps that may drop them.
//   - draft: a bookmark's planned commit. Its tag names its output files.
//   - manifest: the files and the committed offsets of an epoch that a stream commits to a folder.
package engine
