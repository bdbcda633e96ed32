// Package engine has no code of its own. Its subpackages decide what happens to data, and know
// neither leases nor gRPC: the worker calls them for each attempt.
//
//	planner      makes a job's plan; script and catalog find a query's tables,
//	             bound decides where a query may be split, and derive writes the parts
//	source       lists files, and opens parts of them
//	lake         reads and writes the logs of Delta and Iceberg tables
//	fileid       recognizes a file from one run to the next
//	excerpt      fetches the parts of remote Parquet files that a query needs
//	reader       decodes CSV, JSON and lines into Arrow batches
//	format       converts between a step's input or output and the file formats
//	printed      detects JSON or CSV in a program's output
//	values       tracks which runs of a program an incremental job has done
//	processor    the contract of a step
//	processors   the steps: sql, command, python, function; chain joins them
//	duckdb       the SQL engine (cgo)
//	exchange     writes and reads the outputs between stages
//	sink         writes and commits a result's files; topic and webhook send messages, postgres
//	             writes PostgreSQL tables, and table writes Delta and Iceberg tables
//	stream       runs a job over an endless input
//	roots        confines file access to the data roots
//	lent         confines file access to the folders that programs have touched
//	network      confines connections to the allowed addresses, and each secret to its address
//	kafka        connects to brokers, lists partitions, reads ranges of offsets, and asks schema registries
//	pg           connects to PostgreSQL, and reads its tables
//	schema       converts Avro, Protobuf and JSON Schema to columns, and their values to JSON
//	avrofile     reads Avro files, with the columns that schema gives them
//	temp         temporary folders
//	uploads      the files that a client sent with its job
//
// # Terms
//
//   - form: the properties of an Arrow field that DuckDB's types can't express, such as a tensor's shape.
//   - widen: to replace a column's guessed type by one that holds more values.
//   - run: one process of a program, for one item.
//   - held record: a stream's record whose calls have failed, and that waits until another call succeeds.
//   - probe: a call that tests whether an outage is over.
//   - label: an expression from which a window's start can be computed, such as the window's end.
//   - time probe: the query that reads the time of a stream's records before the steps that may drop them.
//   - draft: a bookmark's planned commit. Its tag names its output files.
//   - manifest: the files and the mark of an epoch that a stream commits to a folder.
//
// # Where each rule is
//
//   - What is a file's format? peek in source/sniff.go, FormatOfText in source/content.go.
//   - When is a .log or .txt file read as JSON or CSV? innerFormats in planner/inner.go.
//   - Is a file such as README skipped? withoutCompanions in planner/companions.go.
//   - Which code reads and writes a format? formatCodecs in format/codec.go.
//   - Which files are refused? foreignFormats in source/foreign.go, lakeFormats in source/lake.go.
//   - Which members of an archive does a path name? listEntry in source/archive_list.go. How is one read? fill in
//     source/member.go.
//   - Is a source a Delta or Iceberg table, and which snapshot is read? FindLake in source/lake_find.go, open in
//     planner/lakes.go.
//   - Which files of such a table does a job read? skipLakeFiles in planner/lakes_skip.go, MayMatch in lake/skip.go,
//     listAppended in planner/increment_lake.go.
//   - Is a PostgreSQL table copied first? queriesDirectly in planner/databases.go. Which filters run in the database?
//     test in pg/statement.go. Which rows are new? nextCursor in planner/increment_cursor.go, awaitWriters in pg/cursor.go.
//   - Which folders give columns? Folders in source/list.go, addFolders in planner/folders.go.
//   - Is a file new, grown, renamed or changed? Compare in fileid/compare.go, findMoves in fileid/moves.go.
//   - Which records does an incremental job read? selectFiles in planner/increment_select.go, Unread in
//     source/section.go.
//   - Which objects does planning open? peekAll in source/assumed.go, holdBack in planner/objects.go.
//   - Which bytes of an object are requested? blockAt in source/object.go, reach in source/ahead.go.
//   - What does a failed request do to a job? RequestFailure in source/request.go.
//   - Where does a record end, and where may a file be cut? End in reader/dialect.go, Start in
//     reader/start.go.
//   - Which texts are guessed to be numbers? reader/written.go.
//   - Does the day or the month come first? orderIn in reader/order.go.
//   - Is a guess doubtful? doubtsHeader, otherDelimiter and otherSkip in reader/detect_doubts.go, ambiguity in
//     reader/guess.go. The notes: noteColumns in planner/doubts.go.
//   - Does a value fit its type? appendValue in reader/column.go.
//   - Are two names equal? Equal in internal/sqlname/sqlname.go.
//   - May a query's tables be divided in this way? Check in planner/bound/check.go.
//   - Which columns does a query read? Uses in planner/bound/uses.go.
//   - Which parts of a remote Parquet file are fetched? Selection in planner/bound/scans.go, mayMatch in excerpt/prune.go.
//   - Which field of a Delta or Iceberg table's file is a column? findField and widens in source/mapping.go.
//   - How are deleted rows left out? storedRows in source/snapshot_read.go, renumbered in excerpt/lake.go, and
//     notDeleted in processors/sql/lake.go.
//   - Which features may a Delta table have? readable in lake/delta/features.go. When do two commits conflict? rebase in
//     lake/delta/commit.go. How far are its statistics trusted? bound in lake/delta/stats.go.
//   - Which deletes apply to a file of an Iceberg table? of in lake/iceberg/deletes.go. Where are the files of a
//     copied table? resolve in lake/iceberg/metadata.go. Why is a commit made once? Commit in lake/iceberg/commit.go.
//   - Does a query get a virtual column, and which time do its clocks show? reach in planner/derive/virtual.go,
//     FreezeClocks in duckdb/clock.go.
//   - Which types may be the key of a range exchange? rangeTypes in planner/derive/sortkey.go.
//   - What are a query's sort keys, group keys and aggregates? Select in planner/bound/select.go.
//   - Which subqueries must run only once? varies in planner/bound/varies.go.
//   - Which files may DuckDB open? Open in duckdb/open.go.
//   - Is a printed query still the same? printAll in planner/derive/print.go.
//   - Does a rewritten query mean the same? Same in planner/bound/meaning.go.
//   - May a condition be applied before a join, or skip files? Conditions in planner/bound/conditions.go.
//   - Which SELECT is split into partials and a merge? findSpot in planner/derive/spot.go.
//   - Which plan is chosen, and which subqueries run first? ways in planner/derive/choose.go,
//     storeSubqueries in planner/derive/subqueries.go.
//   - Is a query exchanged, split, or one batch? addDerived in planner/query.go.
//   - Which files does a query name, and which table becomes the source? resolve in planner/catalog/catalog.go,
//     chooseSource in planner/tables.go.
//   - Which options of read_csv are known? optionsOf in planner/catalog/readers.go.
//   - How are macros and views expanded? expand in planner/script/expand.go.
//   - What is in a keyed output's index, and which frames does a batch read? writeIndex in
//     exchange/index.go, segments in exchange/keyed.go.
//   - Where does a range of sort keys end? newQuantiles in exchange/bounds.go.
//   - Which batches divide a frequent key? hashes.divide in exchange/bounds.go.
//   - Is a query's table loaded, or read at each scan? openTables in processors/sql/tables.go.
//   - How many rows does DuckDB expect in a batch? batchRows in processors/sql/estimate.go.
//   - What does a stage of a job file read? newGraph in planner/graph.go.
//   - Which stages may an incremental job have? cover and addIncremental in planner/carry.go.
//   - Do the totals of earlier runs fit this one? continueState in planner/carry_state.go.
//   - Can a table take totals by its key? Lasting in planner/bound/runs.go.
//   - Does an iteration run another round? RoundEnd in planner/rounds.go.
//   - Does a function get a stage of its own? prepareCalls in planner/calls.go.
//   - Which columns is a function of splits asked for? unusedColumns in planner/unused.go.
//   - What happens after a failed call? Pause and GiveUp in processor/calls.go.
//   - Where does a program's {out} go? useOf in planner/out.go.
//   - Which items does --skip-existing leave out? nameFiles in planner/output_names.go, Claim in sink/named.go.
//   - Does a plan match its job? Verify in planner/verify.go.
//   - How are lines sorted for reducers, and records for partitioned files? sortBy in planner/sort.go.
//   - In which type does a value leave DuckDB, and in which does a file store it? ExportedType in
//     format/marks.go, storage in format/stored.go.
//   - Which type does a folder's column have? folderType in planner/folders.go.
//   - Which folder does a partition's value get? AppendFolder in format/folders.go, isSame in
//     sink/partition_match.go.
//   - What does a job take from the folder that it adds to? Look in source/survey.go, planFiles in planner/output.go.
//   - Which columns and types fit a folder's files? newFitting in format/fit.go, mayConvert in format/exact.go.
//   - Which type does a column get in a restart? typeFor in source/widen.go.
//   - When does a window close? Watermark in stream/clock/clock.go.
//   - Which keys are a window? invert in planner/derive/labels.go.
//   - Where is the watermark taken? firstTime in planner/derive/origins.go, and makeRows in stream/probe.go.
//   - How long is an epoch? adjust in stream/pace/pace.go.
//   - How large is a slice? Size in stream/pace/slices.go.
//   - How many slots does a stream want? Learn in stream/pace/slots.go.
//   - Is a stream's failed call an outage or a bad record? judge in stream/queue/outage.go, endHopelessWait in
//     stream/outage.go.
//   - When is a loss reported? tally in stream/losses.go.
//   - Can a stream keep its state with other types? fits in stream/retype.go.
//   - What does a stream replay? catchUp in stream/replay.go.
//   - When does a stream reload a changed table? tablesReady in stream/tables.go.
//   - How does a slice reach another slot? employ in stream/remote.go, and serve in stream/serve.go.
//   - When is an epoch committed to a folder or a bucket? commitManifest in sink/epochs.go.
//   - Has a Delta or Iceberg table accepted a commit? outcome in sink/table/claim.go.
//   - Which files does such a commit replace, and which may a discarded job remove? chooseReplaced in
//     sink/table/replace.go, Discard in sink/table/commit.go.
//   - Which types does a new table get? storedTypes in sink/table/columns.go.
//   - How is a mark written? markEncoder in stream/mark.go.
//   - When does a query wait for a function's columns? addFlowing in planner/undeclared.go.
//   - Which columns of an answer keep their shapes? Forms in planner/bound/forms.go.
//   - When do two steps share their batches? separateLimits in planner/limits.go.
//   - Which stages form a pipeline? linkPipelines in planner/pipeline.go.
//   - Is a program's output JSON, CSV or lines? layoutOf in printed/detect.go.
//   - Which Python value does an Arrow type become? value in processors/python/columns.go.
//   - When is a file read for a Python function? prepare in processors/python/content.go.
//   - How does a send continue after a failure? Send in sink/send.go.
//   - How does a reader notice a commit? listCommitted in source/commits.go.
//   - When does an output not fit its bookmark? misfit in sink/bookmark_open.go.
//   - What happens to a bookmark's interrupted commit? settle in sink/bookmark_open.go.
//   - When has another job replaced the input? compareEditions in planner/increment_editions.go.
//   - When has a query changed between runs? checkDefinition in planner/definition.go.
//   - Which secret, certificate or token may an address get? Access in network/network.go.
//   - What is wrong with a login to Kafka? explainLogin in kafka/login.go.
//   - Which columns does a schema give, or add? Extend in schema/schema.go.
//   - How does a stream get a new column? grow in stream/grow.go, and Grow in planner/schemas.go.
//   - Is a registry down, or a message bad? classify in kafka/registry.go.
//   - Where does a job or a stream continue in a topic? Resume in kafka/partitions.go.
//   - Which URLs may a job reach? checkRemote in roots/remote.go.
//   - When does a program's run end? awaitRun in processors/command/children.go.
//   - Has a program failed, or is its worker lost? Check in processor/shutdown.go.
//   - Which addresses may a job reach? Rules in network/network.go.
package engine
