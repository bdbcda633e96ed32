package note

import (
	pb "github.com/millrace/millrace/api/millracev1"
)

// This file is the table of all notes. Each entry has a stable name, on which clients may rely, a severity, a template
// and optional remedies. In a template, $file stands for the value "file" that the caller passes to New, and $1 for the
// first remedy. For example, the remedy readAsCSV is shown as "--format csv", and also tells API clients to set
// source.format. remedy.go defines how remedies are built, and layout.go how a long text is broken into lines.
//
// losses.go declares which kinds admit that a result may be wrong. docs/reference/notes.md lists the kinds, and every
// kind must be provoked by some test.

// The severities, which note.proto explains.
const (
	Remark  = pb.Severity_SEVERITY_REMARK
	Hint    = pb.Severity_SEVERITY_HINT
	Warning = pb.Severity_SEVERITY_WARNING
	Notice  = pb.Severity_SEVERITY_NOTICE
	Error   = pb.Severity_SEVERITY_ERROR
)

// The remedies that several kinds share.
var (
	readAsCSV            = setField("source.format", "csv")
	readAsLines          = setField("source.format", "lines")
	readAsDetectedFormat = setField("source.format", "$inner")
	commandOutputLines   = setFieldWithFlag("stages[].command_options.output_format", "lines", "command-output", "lines")
	useOtherDelimiter    = setFieldWithFlag("source.csv.delimiter", "$other", "csv-delimiter", "$other_name")
	setTimeFormat        = setFieldWithFlag("source.csv.${unit}_format", "$format", "csv-date-format", "$format")
	setMaxBad            = withUserValue(setField("limits.max_bad", "N"))
	useOtherFolder       = withUserValue(setFieldWithFlag("sink.files.folder", "", "output", ""))
	appendFiles          = setFieldWithFlag("sink.files.if_exists", "append", "append", "true")
	overwriteFiles       = setFieldWithFlag("sink.files.if_exists", "overwrite", "overwrite", "true")
	acceptExitStatusOne  = setFieldWithFlag("stages[].command_options.ok_exit", "[0, 1]", "ok-exit", "0,1")

	overwritePartitions = setFieldWithFlag("sink.files.if_exists", "overwrite_partitions", "overwrite-partitions", "true")
)

// The notes about what Millrace has guessed about the input.
var (
	GuessedCSV   = defineKind("guessed_csv", Warning, "guessed that $file is CSV ($1, or $2)", readAsCSV, readAsLines)
	GuessedLines = defineKind("guessed_lines", Warning,
		"guessed that $file is plain text with one record per line: the lines have $fields fields each, but no header ($1, or $2)",
		readAsLines, readAsCSV)
	UnreadColumns = defineKind("unread_columns", Warning,
		"$file is read as lines because of its name, but looks like $title ($1, or $2)", readAsDetectedFormat, readAsLines)
	GuessedDelimiter = defineKind("guessed_delimiter", Warning,
		"guessed the delimiter $delimiter for $file ($1 fits too)", useOtherDelimiter)
	GuessedOneColumn  = defineKind("guessed_one_column", Warning, "guessed that $file has one column ($1 fits too)", useOtherDelimiter)
	GuessedNoPreamble = defineKind("guessed_no_preamble", Warning,
		"guessed where the table in $file begins, but it may have a preamble up to line $lines ($1 skips those lines)",
		setField("source.csv.skip", "$lines"))
	GuessedHeader = defineKind("guessed_header", Warning,
		"guessed that $file begins with a header ($1 reads it as a record)", setField("source.csv.header", "false"))
	GuessedNoHeader = defineKind("guessed_no_header", Warning,
		"guessed that $file has no header ($1 reads its first line as the header)", setField("source.csv.header", "true"))
	GuessedOutputHeader = defineKind("guessed_output_header", Warning,
		"guessed that the program prints CSV with the header $header, so that line is dropped from each invocation's rows ($1 "+
			"keeps all lines, as text)", commandOutputLines)
	MixedOutputs = defineKind("mixed_outputs", Warning,
		"the output of every invocation is read as lines: some print JSON or CSV, but $output is "+
			"neither, and begins with $start ($1 after the command confirms this format)", commandOutputLines)
	OutputStaysLines = defineKind("output_stays_lines", Warning,
		"$reader reads the program's output as lines: "+declareOutputFormatAdvice)
	OutputNeedsFormat = defineKind("output_needs_format", Error,
		"an incremental job can't detect the format of a program's output, because each run sees only part of that output: "+declareOutputFormatAdvice)
	UnplannedAsync = defineKind("unplanned_async", Warning,
		"$function turned out to be async after the job was planned, so each running call uses "+
			"its own process: add --threads so that the calls share one process")
	PackageDataOmitted = defineKind("package_data_omitted", Notice,
		"$file is not sent to the workers, because $reason: if your code needs it, add it with --upload-file")
	PackageData = defineKind("package_data", Remark, "data files sent with the code ($count): $files")
	NotKeptWarm = defineKind("not_kept_warm", Warning,
		"--keep-warm has no effect on a step that uses lookup tables, because they are deleted with the "+
			"job: have your code read them from a folder that the workers can access")
	ReusedProcess = defineKind("reused_process", Warning,
		"the job reused a process that an earlier job kept warm, with the models and variables that it had loaded")
	MixedBuilds = defineKind("mixed_builds", Warning,
		"the job was planned by build $planned, but its Go functions ran on build $build, "+
			"so the result may mix two versions of your code: to choose one build, give its workers and the job the same --label")
	MixedPythons = defineKind("mixed_pythons", Warning,
		"$function ran under both Python $first and Python $second, whose results can differ: give all workers the same version, "+
			"or choose some with --label")
	CodeEdited = defineKind("code_edited", Warning,
		"$changes while the job was running, so the result may mix two versions of your code: run the job again if that matters")
	LimitWaits = defineKind("limit_waits", Warning,
		"the LIMIT can't stop the program early, because the columns are inferred from all of "+
			"its output: give the program --columns, or --command-output lines")
	PackedInput = defineKind("packed_input", Notice,
		"$file is $kind, and the program receives it without unpacking: if the program needs the content, unpack the file in the command")
	UnpackedInput = defineKind("unpacked_input", Notice,
		"$program gets the decompressed content of $file on standard input: to give it the file itself, add {} to the command")
	GuessedTableTypes = defineKind("guessed_table_types", Warning,
		"the table $name gets guessed types, which later values must fit: $columns (--types, --columns or a CAST declares others)")
	Restarted = defineKind("restarted", Warning,
		"started again: $reasons; $1 avoids the second run", setField("source.types", "$types"))
	SeparateDataRoot = defineKind("separate_data_root", Remark,
		"The data root $root is a different folder on $hosts. Jobs that use it should select the workers of one folder with --label.")
	HostPassedOver = defineKind("host_passed_over", Warning,
		"$host was passed over because it doesn't see the same files as $other, so check that both have mounted the same file system; "+
			"$host reported: $reason")
	LostShuffleServer = defineKind("lost_shuffle_server", Notice,
		"started again, because both copies of some shuffle data from worker $worker were lost")
	LostShuffleServers = defineKind("lost_shuffle_servers", Notice,
		"started again twice, because workers were lost along with their shuffle data (most "+
			"recently $worker); this run writes its shuffle data to the store")
)

// keepAsText is the remedy for a doubtful column that is meant as text.
var keepAsText = setField("source.types", "$column VARCHAR")

// The errors for a job that computes with a column whose text has two readings.
var (
	DoubtfulDateOrder = defineKind("doubtful_date_order", Error,
		"the job computes with the column $column, but no date shows the order of day and month: "+
			"if $value is $date, add $1; if it is $other_date, add $2",
		setTimeFormat, setFieldWithFlag("source.csv.${unit}_format", "$other", "csv-date-format", "$other"))
	DoubtfulCentury = defineKind("doubtful_century", Error,
		"the job computes with the column $column, but the century of $value is unknown: if it is $date, add $1; "+
			"otherwise add $2, and insert the century in the query", setTimeFormat, keepAsText)
	DoubtfulSeparator = defineKind("doubtful_separator", Error,
		"the job computes with the column $column, but $value has two readings: if the file has decimal commas, add $1; "+
			"if it has decimal points, add $2", setField("source.csv.decimal", ","), setField("source.csv.decimal", "."))
	DoubtfulMarkers = defineKind("doubtful_markers", Error,
		"the job computes with the column $column, which has $value among its $noun: add $1 to read that as NULL, "+
			"or $2 to treat the column as text",
		repeatedFlag(setFieldWithFlag("source.csv.nulls", "$nulls", "csv-null", "$markers")), keepAsText)
	DoubtfulType = defineKind("doubtful_type", Error,
		"the job computes with the column $column, which has $has: add $1 to convert it, or $2 to treat it as text",
		setField("source.types", "$column $type"), keepAsText)
	DoubtfulValues = defineKind("doubtful_values", Error,
		"the job computes with the column $column, which has $has: convert it in the query, as in $cast, "+
			"or add $1 to treat it as text", keepAsText)
	DoubtfulCast = defineKind("doubtful_cast", Error,
		"the query computes with the column $column of $origin, which has $has: convert it in the query, as in $cast$advice")
)

// The remedies for an output that doesn't match its bookmark. $sink names the field of pb.Sink that has the output.
var (
	useOtherOutput = withUserValue(addFlag("output", ""))
	useOtherKey    = withUserValue(addFlag("key", ""))
	appendToOutput = setFieldWithFlag("sink.$sink.if_exists", "append", "append", "true")
	rebuildOutput  = destructive(setFieldWithFlag("sink.$sink.if_exists", "overwrite", "overwrite", "true"))
	// addOverwriteFlag is like rebuildOutput, for the notes that have no $sink.
	addOverwriteFlag = destructive(addFlag("overwrite", "true"))
)

const declareOutputFormatAdvice = "if it is JSON or CSV with a header, add $flags; otherwise add --command-output lines"

const rebuildCautionText = ", which deletes all rows and rebuilds the output from the input that exists now"

// RepeatsCalls accompanies advice to recompute the output of an incremental job that runs programs or functions.
var RepeatsCalls = defineKind("repeats_calls", Hint, repeatsCallsText)

const repeatsCallsText = "recomputing output repeats the calls of programs and functions, including their costs and side effects; " +
	"to reuse their results, see docs/guides/incremental.md"

// The notes about a bookmark and its output. A marker is the record in an output that names its bookmark.
var (
	NothingNew   = defineKind("nothing_new", Hint, "nothing new $where")
	FilesGone    = defineKind("files_gone", Hint, "$files gone, and $their rows stay in the output")
	BookmarkLost = defineKind("bookmark_lost", Error,
		"$output was written with the bookmark $bookmark, which is not in this store: use the cluster or the "+
			"--store of the earlier runs; or choose another $1, or run once with $2"+rebuildCautionText, useOtherOutput, rebuildOutput)
	BookmarkForeign = defineKind("bookmark_foreign", Error,
		"$output was written with the bookmark $bookmark, which belongs to another user: run the "+
			"job as that user; or choose another $1, or run once with $2"+rebuildCautionText, useOtherOutput, rebuildOutput)
	BookmarkDiffers = defineKind("bookmark_differs", Error,
		"$output is at commit $found, but its bookmark $bookmark is at $known, so one of them is a copy or a backup: "+
			"use the output and the store of the last run; or choose another $1, or run once with $2"+rebuildCautionText, useOtherOutput, rebuildOutput)
	TableEmptied = defineKind("table_emptied", Error,
		"$output was truncated, rolled back or recreated, so it lacks the rows of earlier runs: choose another $1, "+
			"or run once with $2"+rebuildCautionText,
		useOtherOutput, rebuildOutput)
	TableRefilled = defineKind("table_refilled", Warning,
		"another program has replaced all rows of $output since the last run, so the rows of earlier runs may be missing: "+
			"if they are, choose another $1; or run once with $2"+rebuildCautionText, useOtherOutput, rebuildOutput)
	MarkerMissing = defineKind("marker_missing", Error,
		"the key \"$key\" was used by earlier runs, but $output lacks the marker that they wrote: specify the output "+
			"of those runs; or choose another $1 to read all input again$detail, or run once with $2"+rebuildCautionText, useOtherKey,
		rebuildOutput)
	OutputUnmarked = defineKind("output_unmarked", Error,
		"$output is not empty, and has no bookmark: choose another $1$detail; add $2 once if all of this input is new to the output; "+
			"or add $3 once, which deletes all its rows", useOtherOutput, appendToOutput, rebuildOutput)
	OutputHasBookmark = defineKind("output_has_bookmark", Error,
		"$output was written $how --key, with the bookmark $bookmark: do the same to continue those runs; for a different job, "+
			"choose another $1; run once with $2 if all of this input is new to the output; or run once with $3"+rebuildCautionText,
		useOtherOutput, appendToOutput, rebuildOutput)
	OutputShared = defineKind("output_shared", Error,
		"$output also contains rows from jobs with other keys, which an overwrite would delete: choose another $1; to rebuild the "+
			"rows of all these jobs instead, first remove the output, and then give each job a new --key", useOtherOutput)
	OutputWasRemoved = defineKind("output_was_removed", Notice,
		"$output no longer has the marker of the bookmark $bookmark, so this run starts from "+
			"scratch; if the earlier output is permanently gone, $1 frees that bookmark",
		runCommand("rm", "$bookmark"))
	RecordsWait = defineKind("records_wait", Warning,
		"the output lacks the records that $jobs sent to the dead letters: $1 runs them again, and $2 deletes them",
		runCommand("retry", "$job"), destructive(runCommand("dead", "drop", "$job")))
	RecordsUnreadable = defineKind("records_unreadable", Warning,
		"the output lacks the bad records that $jobs sent to the dead letters, and a retry can't "+
			"recover them: $1 saves them, so that you can correct them; or $2 deletes them",
		runCommand("dead", "export", "$job"), destructive(runCommand("dead", "drop", "$job")))
	TopicBookmark = defineKind("topic_bookmark", Error,
		"$output doesn't match the bookmark $bookmark, because $problem: use the topic and the "+
			"store of the last run, or choose a new $1, which sends all input again", useOtherKey)
	QueryChanged = defineKind("query_changed", Error,
		"$what has changed since the earlier runs: add $1 once $use; or, if this is a different job, give it its own "+
			"output or --key; or use $2, which deletes the earlier result and reads all input again",
		setFieldWithFlag("if_changed", "[keep]", "if-changed", "keep"), addOverwriteFlag)
	OtherMode = defineKind("other_mode", Error,
		"the bookmark $bookmark belongs to runs with --$mode, and only they can continue it: keep that flag; "+
			"or choose another $1 or --key, or run once with $2, which deletes the earlier result and reads all input again",
		useOtherOutput, addOverwriteFlag)
	TableChanged = defineKind("table_changed", Notice,
		"the table $name has changed since the earlier runs, and its new rows apply only to new input: to apply them "+
			"to all input, choose another $1, or run once with $2, which deletes the earlier result",
		useOtherOutput, addOverwriteFlag)
	CodeChanged = defineKind("code_changed", Notice,
		"$code has changed since the earlier runs, and the new code applies only to new input: to apply it to all "+
			"input, choose another $1, or run once with $2, which deletes the earlier result",
		useOtherOutput, addOverwriteFlag)
	ContinuedStream = defineKind("continued_stream", Hint, "continuing the stream from its bookmark $bookmark")
	RebuiltWindows  = defineKind("rebuilt_windows", Notice,
		"$change, so it first reads its input again to rebuild its open windows, "+
			"which will lack any records that are no longer available. The output keeps its rows, so if the window size has changed, "+
			"old and new windows overlap and count records twice: in that case choose another $1, or run once with $2, "+
			"which deletes the earlier result and reads all input again", useOtherOutput, addOverwriteFlag)
	StreamDiffers = defineKind("stream_differs", Error,
		"$output doesn't match the bookmark $bookmark, because $problem: use the output and the "+
			"store of the last run; or choose another $1, or run once with $2"+rebuildCautionText, useOtherOutput, addOverwriteFlag)
	BookmarkMovedOn = defineKind("bookmark_moved_on", Error,
		"another job has changed the bookmark $bookmark or its output since this job was planned: "+
			"run the command again to read what is still new")
	AlertRefused = defineKind("alert_refused", Error,
		"$reason; this run's input is not marked as processed, and the next run repeats the earlier requests with "+
			"their Idempotency-Keys: correct the record, or filter it out in a query and add $1", ifChangedKeep)
	UnfinishedSend = defineKind("unfinished_send", Error,
		"$reason; $sent of $all records were sent: fix the cause, and the next run sends the "+
			"rest first; with a new $1, the job sends all input again", useOtherKey)
)

// The notes about the single output file of an incremental job.
var (
	FileDiffers = defineKind("file_differs", Error,
		"$file is not the file that the last run with this --key wrote, so this run can't update it: "+
			"move the file away or choose another $1; or run once with $2"+rebuildCautionText, useOtherOutput, addOverwriteFlag)
	FileCannotGrow = defineKind("file_cannot_grow", Error,
		"the new rows can't be added to $file, because $reason: move the file "+
			"away or choose another $1; or run once with $2"+rebuildCautionText, useOtherOutput, addOverwriteFlag)
	FileNeedsRebuild = defineKind("file_needs_rebuild", Error,
		"--incremental can't update $file, because $reason: choose another $1, for which all input is read again, "+
			"or run once with $2"+rebuildCautionText, useOtherOutput, addOverwriteFlag)
	RowsNeedFolder = defineKind("rows_need_folder", Error,
		"later runs with --incremental could not add their rows to a single file of this format: "+
			"choose a folder as $1, such as 'out/*.parquet', or a .csv or .jsonl file", useOtherOutput)
	FileMissing = defineKind("file_missing", Notice, "$file didn't exist, so it lacks the result of the earlier runs with this --key")
)

// FinishedCommit tells a user who reruns a killed job that the killed job's commit was completed first, so its
// result is in the output too.
var FinishedCommit = defineKind("finished_commit", Notice,
	"finished the interrupted commit of job $job first, so $folder also contains that job's whole result")

// The notes about input that a job leaves out.
var (
	SkippedPreamble = defineKind("skipped_preamble", Warning,
		"skipped a preamble of $lines in each file, starting with $first in $file ($1 reads it)", setField("source.csv.skip", "0"))
	SkippedHeader = defineKind("skipped_header", Warning,
		"the first line of $file is treated as a header, so the program is not run for it ($1 includes it)",
		setField("source.csv.header", "false"))
	SkippedComments = defineKind("skipped_comments", Warning,
		"skipped lines that begin with $mark as comments ($1 reads them)", setField("source.csv.comment", ""))
	SkippedFolderNames = defineKind("skipped_folder_names", Warning,
		"skipped the folder names $column=…, because the files have that column ($1 uses the values in the folder names)",
		setField("source.hive_partitioning", "true"))
	SkippedHidden = defineKind("skipped_hidden", Warning,
		"skipped $files $file: names that begin with _ or . are read only if the path or pattern has that character, or with --hidden")
	SkippedCompanions = defineKind("skipped_companions", Warning, "skipped $files $file")
	SkippedLinks      = defineKind("skipped_links", Warning, "skipped $links, the first because $reason")
	SkippedSpecial    = defineKind("skipped_special", Warning, "skipped $files $file")
	SkippedCompressed = defineKind("skipped_compressed", Warning,
		"skipped $files, such as $file, except for logs that were rotated after the stream began to follow them; "+
			"a separate job with $1 reads all input", addFlag("until", "now"))
	RowSecurity = defineKind("row_security", Warning,
		"row-level security may hide rows of $name from the user $user ($reason): to read all rows, connect as a user with BYPASSRLS; "+
			"if you read a view, its owner also needs BYPASSRLS")
	SurplusFields = defineKind("surplus_fields", Warning,
		"left out the last fields of records that have more fields than the table has columns: if the CSV is read strictly, "+
			"they are bad records")
	RepeatedFiles     = defineKind("repeated_files", Warning, "$files $file: a file is read each time that the input names it")
	IncompleteOutputs = defineKind("incomplete_outputs", Notice,
		"the outputs lack the bad records, and --skip-existing treats these outputs as complete: to regenerate an output, delete it first")
	SkippedExisting   = defineKind("skipped_existing", Warning, "$count of $items skipped: the output exists")
	DryRunEnds        = defineKind("dry_run_ends", Notice, "the dry run ends with step $stage, because the later ones depend on its output")
	SharedConcurrency = defineKind("shared_concurrency", Warning,
		"the steps up to $stage process each item on the same machine, so the lowest -j among them, $most, applies to all of them")
	DelayWithOneBatch = defineKind("delay_with_one_batch", Warning,
		"--delay has no effect, because the job reads its input in one batch ($reason)")
	DelayBetweenBatches = defineKind("delay_between_batches", Warning,
		"--delay is the time between batches, and a batch may contain many items: to delay each item, add --batch 1")
	DelayBeforeStage = defineKind("delay_before_stage", Warning,
		"--delay spaces out only the batches that read the input, and stage $stage runs after them: to slow that stage down, use --rate")
	JoinedInvocations = defineKind("joined_invocations", Warning,
		"step $stage runs once, over the outputs of all invocations before it: to run it once per invocation, "+
			"join the two commands with | and --shell, or have the first command write to {out}")
	UnfinishedRecord = defineKind("unfinished_record", Notice,
		"$file is still being written, so the job leaves out its last record, which may be unfinished")
	UnlistedFiles = defineKind("unlisted_files", Warning,
		"the files of $name have changed while an earlier stage ran, and the job reads only those that it listed at its start. "+
			"If a stage writes these files, have its program write to {out}, and read them with FROM input. Alternatively, run two jobs")
	DroppedLate = defineKind("dropped_late", Notice,
		"$records dropped; $1 keeps windows open longer", withUserValue(setField("follow.late", "")))
)

// The notes of a running stream. A note whose text has $time is emitted when the event first happens, and then at
// most once a minute.
var (
	StreamDeadLetter    = defineKind("stream_dead_letter", Notice, "$time UTC: sent a record to the dead letters$detail")
	StreamDeadLetterSum = defineKind("stream_dead_letter_sum", Notice,
		"$time UTC: sent $records to the dead letters in a minute; the last$detail")
	StreamLate = defineKind("stream_late", Notice,
		"$time UTC: $records came too late and $fate; $1 keeps windows open longer", withUserValue(setField("follow.late", "")))
	StreamLateAfterIdle = defineKind("stream_late_after_idle", Notice,
		"$time UTC: $records came too late and $fate, because windows closed while the input was idle; $1 makes them wait longer",
		withUserValue(setField("follow.idle", "")))
	StreamDeadLettersFull = defineKind("stream_dead_letters_full", Notice,
		"the stream is waiting, because it has $size of dead letters: save them with millrace dead export $job, "+
			"and then delete them with millrace dead drop $job")
	FileGap = defineKind("file_gap", Error,
		"$file was truncated, replaced or removed before the stream had read at least $bytes of it, and no file in its folder "+
			"contains them: put the old file back into that folder, under any name; or $1 continues without its records",
		setField("source.on_gap", "skip"))
	SkippedFileGap = defineKind("skipped_file_gap", Notice,
		"skipped at least $bytes of $file, which was truncated, replaced or removed before the stream had read them")
	FileTruncated = defineKind("file_truncated", Notice,
		"$file was truncated or overwritten, and is read from its start. Its folder has no copy of the old content, "+
			"so bytes written just before that may be lost: rotate logs by renaming them")
	StoppedBeforeBatch = defineKind("stopped_before_batch", Notice,
		"the stream stops without results for $bytes bytes of standard input, which it can't read again: "+
			"to finish all records, close standard input instead of stopping the stream")
	GroupNotCommitted = defineKind("group_not_committed", Notice,
		"cannot commit offsets to the consumer group $group: $error "+
			"(check that the user has Read permission on the group, and that it has no consumers)")
	WaitingForRegistry = defineKind("waiting_for_registry", Notice, "$error; the stream waits for it")
	StreamWaits        = defineKind("stream_waits", Notice,
		"$time UTC: the stream waits and keeps trying, because $cause. A record is sent to the dead letters if it still "+
			"fails after another call has succeeded (or immediately, with $1). The last error: $error",
		setFieldWithFlag("retries", "0", "retries", "0"))
	StreamContinues = defineKind("stream_continues", Notice, "$time UTC: the stream continues, after waiting for $duration")
	ShortBatches    = defineKind("short_batches", Notice,
		"a batch has only $records of its $size records, because the latency target is $latency: with a higher $1, batches wait longer",
		withUserValue(setField("follow.latency", "")))
	StreamUnsaved = defineKind("stream_unsaved", Notice,
		"the stream can't write a checkpoint while a step after GROUP BY or DISTINCT is waiting, "+
			"so its next run may repeat up to 20 s of results")
	StreamTimeless = defineKind("stream_timeless", Notice,
		"$time UTC: found $records without a timestamp. They belong to the NULL window, which is written only if the input ends: "+
			"drop such records in an earlier stage (WHERE ts IS NOT NULL), give them a timestamp with coalesce(), "+
			"or use another time column, such as kafka_time")
	StreamFutureTimes = defineKind("stream_future_times", Notice,
		"some records have timestamps more than $duration in the future. They count in their windows but don't close any, so results "+
			"may be delayed; check the clock and the time zone of the system that writes them")
	StreamStartsOver = defineKind("stream_starts_over", Notice,
		"this stream has no bookmark, so each start reads everything again, and repeats the function's calls: add $1 to give it a bookmark",
		useOtherKey)
	StreamInputFull = defineKind("stream_input_full", Notice,
		"the stream takes no more input for now, because $reason")
	StreamResultsFull = defineKind("stream_results_full", Notice,
		"the stream is waiting, because $size of its results are unconfirmed: read and delete them with millrace result --confirm, or with "+
			"ReadResult and ConfirmResult. If nobody needs them, let the last step return nothing")
	StreamEarlierResults = defineKind("stream_earlier_results", Warning,
		"this stream continues after job $job, which has results that nobody has confirmed: read them with millrace result $job")
	InputDamaged = defineKind("input_damaged", Error,
		"the object $object in the store is missing or damaged, so $records must be sent again: retry the job with $1, which "+
			"continues without them, and send them then", setField("source.on_gap", "skip"))
	SkippedDamage = defineKind("skipped_damage", Notice, "skipped $records, which are damaged in the store and must be sent again")
	OtherWindows  = defineKind("other_windows", Notice,
		"the updated query defines different windows, and the output keeps its rows, so old and new windows may "+
			"overlap and count records twice: to keep them apart, give the new query another $1", useOtherOutput)
	StateLost = defineKind("state_lost", Warning,
		"$function starts over, so if it keeps values from earlier records, they are lost; keep "+
			"totals in a query with GROUP BY$detail")
)

// The notes about topics as input.
var (
	MessagesGone = defineKind("messages_gone", Error,
		"the offsets $first to $last of $partition were deleted before the job read them: check the topic's retention; "+
			"$1 continues without them",
		setField("source.on_gap", "skip"))
	TopicReplaced = defineKind("topic_replaced", Error,
		"the topic $topic was recreated or truncated, so its unread messages may be lost, and it "+
			"may repeat earlier ones: $1 continues with the topic as it is now", setField("source.on_gap", "skip"))
	SkippedMessages = defineKind("skipped_messages", Notice, "skipped $messages, which Kafka has deleted")
	NeedsRegistry   = defineKind("needs_registry", Error,
		"the messages begin with the ID of a schema, as Avro, Protobuf and JSON behind a schema registry do: "+
			"add ?registry=URL to the topic's URL, or in a job file set source.kafka.registry; $1 reads them unchanged", readAsLines)
	RegistryUnused = defineKind("registry_unused", Warning,
		"the messages begin with the ID of a schema: to get their fields, add ?registry=URL to the topic's URL, and leave out the format")
	EarlierSchema = defineKind("earlier_schema", Notice,
		"the messages with the schema $id have NULL for these fields of the latest schema, so use coalesce if you need them: $fields")
	SchemaChanged = defineKind("schema_changed", Notice, "the records have changed, so from here on the input has $columns")
	NullKey       = defineKind("null_key", Notice,
		"a row's whole key is NULL, and all such rows share one row of the table $name. If they represent deletes, as in "+
			"Debezium's messages, the deleted rows remain in the table: take the key from kafka_key, select op = 'd' AS gone, and "+
			"add &delete=gone to the URL (see docs/guides/locations.md#apply-a-databases-changes)")
	UntilStartsOver = defineKind("until_starts_over", Error,
		"--until now reads all input, even with --$flag: add $1 to read only what is new in each run, "+
			"or replace --until now with --follow=false to run a job over all input", addFlag("incremental", "true"))
)

// The notes about the input files of an incremental job.
var (
	RenamedFiles = defineKind("renamed_files", Warning,
		"$files renamed since the last run, so only new records are read: $old is now $file")
	MayRepeat = defineKind("may_repeat", Notice,
		"left out $files $file, because it may duplicate $old, which was read earlier and no longer "+
			"exists: $1 reads the file as a new one; or $2 treats it as already read",
		ifChangedAdd, ifChangedSkip)
	InputRebuilt = defineKind("input_rebuilt", Error,
		"new part files have replaced those that were read earlier in $folder, for example after updated totals or an "+
			"overwrite: if the new files contain only new records, $1 adds them; otherwise $2 deletes this job's result and "+
			"reads all input again; if the input consists of totals, every run needs that option",
		ifChangedAdd, addOverwriteFlag)
	WaitingInput = defineKind("waiting_input", Warning,
		"$what may not be completely written yet, so it is left for the next run")
	SkippedChanged = defineKind("skipped_changed", Warning, "skipped $files $file, as specified by --if-changed")
	AddedTwice     = defineKind("added_twice", Warning,
		"reading $files $file, again from the start, as specified by --if-changed, so the output gets the "+
			"earlier rows twice: to correct that, choose another $1, or run once with $2"+rebuildCautionText, useOtherOutput, addOverwriteFlag)
	BrokenLinks   = defineKind("broken_links", Notice, "skipped $links $file")
	MisnamedFiles = defineKind("misnamed_files", Notice, "skipped $files $file: rename it")
	MoreFiles     = defineKind("more_files", Notice, "left out $files, because one job reads at most $most: run the same command again")
	ChangedFiles  = defineKind("changed_files", Notice,
		"left out $files $file: $1 adds all of the new content to the earlier output, $2 ignores it, and $3 deletes the "+
			"earlier output and builds it from the files that exist now",
		ifChangedAdd, ifChangedSkip, addOverwriteFlag)
	ChangedReplaceable = defineKind("changed_replaceable", Notice,
		"left out $files $file: if the change is a correction, $1 reads $again again and drops the old rows; "+
			"otherwise $2 adds all of the new content to the earlier output, $3 ignores it, "+
			"and $4 deletes the earlier output and builds it from the files that exist now",
		ifChangedReplace, ifChangedAdd, ifChangedSkip, addOverwriteFlag)
	ReplacedRuns = defineKind("replaced_runs", Warning,
		"reading $again again, and replacing the rows of $runs, because of $files $file")
	ReplaceRefused = defineKind("replace_refused", Error,
		"can't replace the rows of $files $file, because $reason: instead, $1 ignores the change, and $2 deletes the "+
			"earlier output and builds it from the files that exist now", ifChangedSkip, addOverwriteFlag)
	GrownReplaceable = defineKind("grown_replaceable", Notice,
		"left out $files $file, because the program receives whole files: $1 reads $again again and drops the "+
			"old rows; if the program handles each record independently, as grep does, $2 gives it only the new "+
			"records; alternatively, $3 adds the whole file's rows again, and $4 ignores the change",
		ifChangedReplace, setFieldWithFlag("batch.bytes", "16MB", "batch", "16MB"), ifChangedAdd, ifChangedSkip)
	GrownFiles = defineKind("grown_files", Notice,
		"left out $files $file, because the program receives whole files: if it handles each record independently, as grep does, $1 "+
			"gives it only the new records; otherwise $2 runs it over the whole file again, and $3 ignores the change",
		setFieldWithFlag("batch.bytes", "16MB", "batch", "16MB"), ifChangedAdd, ifChangedSkip)
	ChangedInTotals = defineKind("changed_in_totals", Notice,
		"left out $files $file, because the totals include the old content: $1 ignores the change, and $2 deletes the totals and "+
			"builds them from the files that exist now", ifChangedSkip, addOverwriteFlag)
	ValuesDiffer = defineKind("values_differ", Error,
		"earlier runs identified their input by $old, but this run would use $now, so it can't tell what is new: keep "+
			"the columns and the placeholders as they were; or choose another $1, or run once with $2"+rebuildCautionText,
		useOtherOutput, addOverwriteFlag)
	TopicsDiffer = defineKind("topics_differ", Error,
		"earlier runs read the topic $topic, and this one doesn't: specify the same topic; or give this job "+
			"its own output or --key, or add $1 once if the messages of this input are new", ifChangedKeep)
	InputsDiffer = defineKind("inputs_differ", Error,
		"earlier runs read $folder, but none of the files that they read there are in this input: "+
			"specify the same input, or add $1 once to continue with this one",
		ifChangedKeep)
	OtherTable = defineKind("other_table", Error,
		"$name is not the table that earlier runs read, or it was recreated: specify the same "+
			"table; add $1 once if all of its rows are new; or run once with $2"+rebuildCautionText, ifChangedKeep, addOverwriteFlag)
	UnseenChanges = defineKind("unseen_changes", Notice,
		"later runs read the rows of $table whose $column is $range: they don't see deleted rows, $unseen")
	CursorAhead = defineKind("cursor_ahead", Notice,
		"earlier runs have read $name up to $column = $value, which is in the future according "+
			"to the database's clock and time zone, so all rows are read again")
	WaitingForTransactions = defineKind("waiting_for_transactions", Notice,
		"waiting up to $limit for open transactions in PostgreSQL, which may still add rows to $table: $transactions")
	KeptMarker = defineKind("kept_marker", Warning,
		"the job rewrites $name from its own rows, so incremental jobs that write to it continue "+
			"where they left off, and won't restore any rows that this job leaves out")
	RowsChanged = defineKind("rows_changed", Error,
		"$problem, and --incremental reads only appended rows: add $1 to skip such commits, including the rows that "+
			"they insert; choose another $2 to read the whole table as it is now; or run once with $3"+rebuildCautionText,
		ifChangedSkip, useOtherOutput, addOverwriteFlag)
	SkippedCommits = defineKind("skipped_commits", Notice,
		"skipped $commits of $name, as specified by --if-changed: the output lacks the updates, deletes and inserts of version $versions")
	AppendMayRepeat = defineKind("append_may_repeat", Warning,
		"the snapshot $append of $name may be the second half of the skipped $skipped, as in pyiceberg's overwrite, "+
			"so its rows may repeat earlier ones: check the output for duplicates; if there are any, "+
			"choose another $1 to read the whole table as it is now, or run once with $2"+rebuildCautionText, useOtherOutput, rebuildOutput)
	NotOnlyAppended = defineKind("not_only_appended", Error,
		"$problem: to read the whole table as it is now, choose another $1, or run once with $2"+rebuildCautionText,
		useOtherOutput, addOverwriteFlag)
	DirMoved = defineKind("dir_moved", Error,
		"{dir} was relative to $old in earlier runs, but would now be relative to $folder: specify the same input, "+
			"and quote patterns; or choose another $1; or use $2, which deletes the earlier output", useOtherFolder,
		destructive(overwriteFiles))
	FailedGone = defineKind("failed_gone", Warning,
		"the output lacks $items that failed earlier and can no longer be found in the input: to try again, restore the missing input")
	PartsGone = defineKind("parts_gone", Warning,
		"the output folder lacks a file $part that an earlier run has written: put it back; add $1 once if you have moved it on purpose; "+
			"choose another $2; or run once with $3"+rebuildCautionText, ifChangedKeep, useOtherFolder, rebuildOutput)
	AdoptedOutputs = defineKind("adopted_outputs", Warning, "kept $outputs $name, and counted their input as done")
	OlderOutputs   = defineKind("older_outputs", Notice,
		"left out $items $item, because the output $name exists, but is older than this input: "+
			"delete such outputs to regenerate them, or accept them with $1", ifChangedSkip)
	OutputNameTaken = defineKind("output_name_taken", Error,
		"the output file of $file would be $name, which an earlier run has written for $old: delete that output, "+
			"rename the new file, or choose another $1 and an --output-name such as {dir}/{name}", useOtherFolder)
	TypeChanged = defineKind("type_changed", Notice,
		"the column \"$column\" is $type now, and was $old in earlier runs, whose output stays as it is: to read all input with the "+
			"same type, choose another $1; or if the output is not a table, use $2, which deletes the earlier output",
		withUserValue(addFlag("output", "")), addOverwriteFlag)
	NoOutputFile = defineKind("no_output_file", Warning,
		"the result has no rows and its columns are unknown, so $folder has no data file, which readers such as DuckDB need: to get "+
			"an empty file, declare the columns of a program or function as in $1, or those of the input as in $2",
		setFieldWithFlag("stages[].columns", "id BIGINT", "columns", "id BIGINT"), setField("source.types", "id BIGINT"))
	WaitingForFormat = defineKind("waiting_for_format", Notice,
		"the stream waits for a record that shows its format and columns, because its input so far has only $found: to start "+
			"without one, specify the format, as in $1", setField("source.format", "lines"))
	WaitingForValues = defineKind("waiting_for_values", Notice,
		"the stream waits for values of $columns, from which it infers the types: to start without them, declare each type, as in $1",
		setField("source.types", "$column DOUBLE"))
	DateOrderChanged = defineKind("date_order_changed", Error,
		"the new dates in the column \"$column\" fit only $format, but earlier runs read it as $old: if only the new files are written "+
			"that way, add $1; otherwise the earlier dates are wrong, and $2 deletes the output and builds it again",
		setTimeFormat, addOverwriteFlag)

	ifChangedAdd  = setFieldWithFlag("if_changed", "[add]", "if-changed", "add")
	ifChangedSkip = setFieldWithFlag("if_changed", "[skip]", "if-changed", "skip")
	ifChangedKeep = setFieldWithFlag("if_changed", "[keep]", "if-changed", "keep")

	ifChangedReplace = setFieldWithFlag("if_changed", "[replace]", "if-changed", "replace")
)

// The reasons for refusing an incremental job whose runs would not add up to one run over all input.
var (
	CombinesRuns = defineKind("combines_runs", Error,
		"stage $stage would have to combine the records of different runs ($reason); --incremental can do that only for "+
			"DISTINCT and for aggregates such as count, sum, avg and arg_max: $way to get a "+
			"separate result per batch, or change the flag to $1 to read all input in each run", disableIncremental)
	CarriedClock = defineKind("carried_clock", Error,
		"stage $stage would carry over totals or keys that depend on the time of each run, as with now(): group by "+
			"the records' own timestamps and use the current time only in a later stage; alternatively, write FROM batch for a separate "+
			"result per batch, or change the flag to $1 to read all input in each run", disableIncremental)
	ClockCondition = defineKind("clock_condition", Error,
		"stage $stage has a WHERE or join condition that depends on the current time, but --incremental tests each record only once: "+
			"move the condition to the query that reads the output; or change the flag to $1 to read all input in each run",
		disableIncremental)
	TotalsNeedKey = defineKind("totals_need_key", Error,
		"each run must update the totals in the table by key, but $problem; alternatively, use a folder as $1, "+
			"so that each run replaces all totals", useOtherOutput)
	TotalsNeedStream = defineKind("totals_need_stream", Error,
		"a topic or a webhook can't replace the totals of earlier runs: $1 sends each change, and a folder as $2 holds the current totals",
		combineRemedies(disableIncremental, setFieldWithFlag("follow", "{}", "follow", "true")), useOtherOutput)
	CarriedDiffers = defineKind("carried_differs", Error,
		"the totals or distinct keys can't be continued, because $reason: undo that change; or choose another $1 or --key, "+
			"or use $2, which deletes the earlier result and reads all input again", useOtherOutput, addOverwriteFlag)

	disableIncremental = setFieldWithFlag("incremental", "false", "incremental", "false")
)

// The notes about columns that change as they are read or written.
var (
	UnitedFiles = defineKind("united_files", Warning,
		"the files have different schemas, so their columns were matched by name: $difference")
	ChangedOnRead    = defineKind("changed_on_read", Warning, "the column \"$column\" $change")
	IgnoredMeaning   = defineKind("ignored_meaning", Warning, "ignored $meaning for $files, so $change $columns: $advice")
	ChangedForPython = defineKind("changed_for_python", Notice, "the column \"$column\" $change in Python")
	LostForms        = defineKind("lost_forms", Notice,
		"a query may return its arrays, tensors, tuples and sets as plain lists, because DuckDB doesn't show where its columns come from")
	MissingForQuery = defineKind("missing_for_query", Notice,
		"a query reads the column \"$column\" as NULL wherever it is missing from a function's results")
	ComputedTypes = defineKind("computed_types", Notice,
		"a query computes the column \"$column\" as both $types, because some of a function's results contain only NULLs, "+
			"from which no type can be inferred: declare the function's columns (--columns, or columns= in Python)")
	ChangedOnWrite = defineKind("changed_on_write", Notice, "the column \"$column\" $change")
	ChangedResult  = defineKind("changed_result", Warning, "the column \"$column\" of a Python function's results $change")
	UndeclaredKey  = defineKind("undeclared_key", Warning,
		"$function returns \"$key\", which is dropped because it is not among the declared columns")
	ReturnsBool = defineKind("returns_bool", Warning,
		"$function returns True or False, and that value replaces the record: to filter, return the record to keep it, and None to drop it")
	ListOfRecords = defineKind("list_of_records", Warning,
		"$function returns a list of dicts, and each dict is treated as one record: to return several tables, yield them")
	Misnamed = defineKind("misnamed", Notice,
		"the output is named *$extension, but its content is $content: give it a name that fits, as in -o FILE.EXT or -o 'FOLDER/*.EXT'")
	MoreColumns = defineKind("more_columns", Notice,
		"the types or values of additional columns also change, but there are too many to list")
	DroppedMetadata = defineKind("dropped_metadata", Remark, "the input's metadata is not copied: $keys")
)

// The notes about a job's plan.
var (
	PlanDetail     = defineKind("plan_detail", Remark, "$detail")
	LargeBroadcast = defineKind("large_broadcast", Warning,
		"each batch reads all of $name, which may not fit in memory; an equality join (=) would partition it instead")
	UnusedTable       = defineKind("unused_table", Warning, "no stage reads the table $name: use it in a query, or leave it out")
	UnboundedDistinct = defineKind("unbounded_distinct", Warning,
		"in this stream, DISTINCT remembers every key, using about 40 bytes each: to forget old keys, "+
			"specify the time column and a lateness limit, as in ORDER BY ts with --late 1h")
	RunningTotals = defineKind("running_totals", Warning,
		"this stream groups without a time window, so it writes running totals: a group's row is written again whenever it changes. For "+
			"one row per window, GROUP BY time_bucket(INTERVAL '1 minute', ts); if you want totals, $1 hides this note",
		setField("follow.results", "changes"))
	StaleRows = defineKind("stale_rows", Error,
		"the table would keep outdated rows, because a stream doesn't delete the row of a group that stops passing the filter or "+
			"join in stage $stage. Replace the condition with a column, as in (total < 5) IS NOT TRUE AS gone, and add &delete=gone "+
			"to the output's URL; or write all groups, and filter them in the database")
	TimeAfterFilter = defineKind("time_after_filter", Warning,
		"a function or program computes the timestamps for the windows and also drops records. "+
			"Dropped records can't close a window, so while input arrives, each window waits for a later record that the step keeps: "+
			"return every record, and filter in a later query")
	StoppedClock = defineKind("stopped_clock", Error,
		"stage $stage has a condition or a key that depends on the current time. Up to a stream's last GROUP BY or DISTINCT, "+
			"now() always returns the job's start time. Use a timestamp from the records, or move a condition on the groups to a "+
			"later stage. To skip old records, remove the condition and set source.since, as in --since 1h")
)

// The notes about a job's progress.
var (
	Scheduling   = defineKind("scheduling", Remark, "$detail")
	Cancelled    = defineKind("cancelled", Remark, "cancelled: $reason")
	ClientNotice = defineKind("client_notice", Notice, "$message")
	ClientHint   = defineKind("client_hint", Hint, "$message")

	SpeculationNeedsWorker = defineKind("speculation_needs_worker", Notice,
		"--speculate has no effect, because it needs a second worker that can run this job. "+HungWorkAdvice)
)

// The causes of failures and refusals. Failed covers every cause that has no more specific kind.
var (
	Failed           = defineKind("failed", Error, "$reason")
	BatchFailed      = defineKind("batch_failed", Error, "$reason")
	NoBatchSucceeded = defineKind("no_batch_succeeded", Error, "no batch succeeded$detail")
	NoCallSucceeded  = defineKind("no_call_succeeded", Error, "no call succeeded")
	UnknownForQuery  = defineKind("unknown_for_query", Error,
		"a query names the column \"$column\", but the function's results have only: $columns. Correct the name, "+
			"or declare the column if it is only rarely returned (--columns, or columns= in Python)")
	TypesForQuery = defineKind("types_for_query", Error,
		"a query reads \"$column\", which is both $types in a function's results, "+
			"so the answer would depend on how records are batched. Return one type, or declare the function's columns (--columns, "+
			"or columns= in Python)")
	NoInvocationSucceeded = defineKind("no_invocation_succeeded", Error, "no invocation succeeded$detail")
	InvocationsMissing    = defineKind("invocations_missing", Error, "$invocations failed and $reason, so nothing was written$detail")
	NoEligibleWorker      = defineKind("no_eligible_worker", Error, "no eligible worker can run it: $reasons")
	WorkerCrashed         = defineKind("worker_crashed", Error,
		"$stage crashed a worker $times times while it ran there alone; the last time, $crash")
	StreamStoppedAt = defineKind("stream_stopped_at", Error,
		"the stream stopped at its last checkpoint, after $input, and a later record may need too much memory or crash a step")
	StreamOutputTooLarge = defineKind("stream_output_too_large", Error,
		"the output for $input exceeds $size, which is more than a stream can hold until it commits: "+
			"check that no step writes without end; give the job more memory or fewer slots; or $advice")
	ProgramExited = defineKind("program_exited", Error, "$program exited with status $status")
	BadRecord     = defineKind("bad_record", Error,
		"a bad record$place: $reason; $1 sends up to N bad records to the dead letters and finishes the rest", setMaxBad)
	InputNotFound      = defineKind("input_not_found", Error, "$reason")
	InputChanged       = defineKind("input_changed", Error, "$file $change: run the job again to read it as it is now$detail")
	UnknownFlag        = defineKind("unknown_flag", Error, "$reason")
	NeedsWholeInput    = defineKind("needs_whole_input", Error, "$reason"+LineBreak+"$advice")
	StreamNeedsColumns = defineKind("stream_needs_columns", Error,
		"$reason: declare them, as in $1",
		setFieldWithFlag("stages[].columns", "id BIGINT, name VARCHAR", "columns", "id BIGINT, name VARCHAR"))
	PartlySent = defineKind("partly_sent", Error,
		"$reason; $sent of $all records were sent: continue this job to send the rest, because a new job sends all records again")
	WorkerDiskFull = defineKind("worker_disk_full", Error, "the worker's disk is full (--temp-dir or TMPDIR): $reason")
	HostDiskFull   = defineKind("host_disk_full", Error,
		"the host's disk is full (free some space, or set temp-dir in ~/.config/millrace/config.yaml there): $reason")
	StoreFull         = defineKind("store_full", Error, "the store's disk is full (--store): $reason")
	OutputFull        = defineKind("output_full", Error, "the output's disk is full: $reason")
	OutputUnreachable = defineKind("output_unreachable", Error, "$reason")
	OutputExists      = defineKind("output_exists", Error,
		"$file already exists: choose another name ($1), or add $2, which deletes the old file",
		withUserValue(addFlag("output", "")), addOverwriteFlag)
	TableNotEmpty = defineKind("table_not_empty", Error,
		"the table $name is not empty: to update existing rows, add &key=COLUMNS to the URL; to add rows, use $1; "+
			"for a recurring job, start with an empty table and use --incremental; to start over, use $2, which deletes all rows",
		setFieldWithFlag("sink.postgres.if_exists", "append", "append", "true"),
		destructive(setFieldWithFlag("sink.postgres.if_exists", "overwrite", "overwrite", "true")))
	DeltaNotEmpty = defineKind("delta_not_empty", Error,
		"the table $name is not empty: add the whole result to its rows with $1; "+
			"use $2, which deletes only the partitions that the result has rows for; or use $3, which deletes all its rows",
		appendFiles, destructive(overwritePartitions), destructive(overwriteFiles))
	IcebergNotEmpty = defineKind("iceberg_not_empty", Error,
		"the table $name is not empty: add the whole result to its rows with $1, or choose another $2", appendFiles, useOtherFolder)
	OutputNotEmpty = defineKind("output_not_empty", Error,
		"the output folder $folder is not empty (it holds $held): choose another $1, add the whole result to its files with $2, "+
			"or use $3, which deletes them", useOtherFolder, appendFiles, destructive(overwriteFiles))
	OutputHasPartitions = defineKind("output_has_partitions", Error,
		"the output folder $folder is not empty (it holds $held): choose another $1; add rows that are new with $2; "+
			"or use $3, which deletes only the partitions that the result has rows for",
		useOtherFolder, appendFiles, destructive(overwritePartitions))
	OutputOfEarlierRun = defineKind("output_of_earlier_run", Error,
		"$output is not empty: choose another $1; use --append if all of this input is new to it, "+
			"or run once with $2, which deletes all its rows and builds it from this input; "+
			"from then on, --incremental alone adds the input files that are new",
		withUserValue(addFlag("output", "")), destructive(combineRemedies(addFlag("incremental", "true"), addFlag("overwrite", "true"))))
	OutputDiffers = defineKind("output_differs", Error,
		"the result doesn't match the files in the output folder: $reason; or choose another $1", useOtherFolder)
	OutputManaged = defineKind("output_managed", Error,
		"$folder is $table, whose readers would miss new files and fail on deleted ones: choose another $1; to write a Delta "+
			"table, specify its root folder, and to write an Iceberg table, specify iceberg://HOST/NAMESPACE/TABLE", useOtherFolder)
)

// The reasons for refusing to continue a job.
var (
	KeyTaken = defineKind("key_taken", Error,
		"the key \"$key\" belongs to job $job, which differs from this one in $fields: repeat that job's command, or choose another $1",
		withUserValue(addFlag("key", "")))
	KeyExpired = defineKind("key_expired", Error,
		"the key \"$key\" belongs to job $job, which was incomplete and is no longer stored: "+
			"check its output, and choose another $1 to run all of it again",
		withUserValue(addFlag("key", "")))
	StaleRetry = defineKind("stale_retry", Error,
		"job $job can't continue, because job $later has since written to the same output, and either replaces "+
			"job $job or counts as the same job: $1 shows the later job; if it lacks rows that you need, process them "+
			"in a new job; note that --param is part of a job's identity, but --env is not",
		runCommand("get", "$later"))
	RequestIDReused = defineKind("request_id_reused", Error,
		"this request_id was already used for a different request about job $job: generate a new request_id for each request")
	ResultIncomplete = defineKind("result_incomplete", Error,
		"the result of job $job is incomplete, because $reason: set allow_partial to read it anyway")
	BookmarkBusy = defineKind("bookmark_busy", Error,
		"job $job still uses this bookmark, which only one job can use at a time: try again when that job has ended")
	StartedOnce = defineKind("started_once", Error,
		"job $job was interrupted, and --retries 0 forbids starting its invocations twice: "+
			"check what they have done, then use $1 to run the unfinished ones",
		remedyTemplate{command: runCommand("retry", "$job").command, settings: addFlag("store", "$store").settings})
)

// The advice about likely mistakes.
var (
	NeedsShell = defineKind("needs_shell", Hint,
		"$word is passed to the program as an argument: add $1 for pipes, redirections and variables",
		setFieldWithFlag("stages[].command_options.shell", "sh", "shell", "true"))
	GrepInStream = defineKind("grep_in_stream", Hint,
		"grep exits with 1 if nothing in a batch matches, so the batch's records are treated as bad: add $1", acceptExitStatusOne)
	StatusOne = defineKind("status_one", Hint, "if status 1 is not an error, as with grep when nothing matches, add $1$detail",
		acceptExitStatusOne)
	ReadsOneLine = defineKind("reads_one_line", Hint,
		"the shell's \"read\" takes only the first line of each file or batch: to run a program for each line, use --each-line, "+
			"with {} for the line")
	WaitsForPipe = defineKind("waits_for_pipe", Hint,
		"the program starts only when standard input ends: if it handles each line independently, $1 runs it as the lines arrive",
		setFieldWithFlag("follow", "{}", "follow", "true"))
	OwnBraces = defineKind("own_braces", Hint,
		"{} is replaced before the program starts, and standard input is empty: write {{}} to pass literal braces to the program")
	CheckArguments = defineKind("check_arguments", Hint,
		"check the program's arguments: it receives the file on standard input; to pass the file's path instead, write {}")
	OtherDialect = defineKind("other_dialect", Hint, "$advice")
	SeeWorkerLog = defineKind("see_worker_log", Hint,
		"that worker's log has the details; in a query, look for very deep JSON and deeply nested expressions")
	DeadLetter = defineKind("dead_letter", Hint, "$1 sends up to N bad records to the dead letters and finishes the rest", setMaxBad)
	FindBad    = defineKind("find_bad", Hint, "if only a few records cause this, $1 finds up to N and sends them to the dead letters",
		setMaxBad)
	AllBad = defineKind("all_bad", Hint,
		"if all these records are really bad, mark them with BadRecord in your function, or skip them in your program")
	FirstBad = defineKind("first_bad", Hint,
		"--max-bad doesn't apply until a batch has succeeded, because the fault may be in your code. If the input really begins "+
			"with bad records, mark them with BadRecord in your function, or skip them in your program")
	BadAfterSource = defineKind("bad_after_source", Hint,
		"--max-bad applies only while the input is read, and this stage runs after a join, group or sort: check the values in "+
			"an earlier stage, or use TRY(...) in a query")
	ReadAsLines = defineKind("read_as_lines", Hint,
		"$input was read as lines of text: set its format with $1 or $2", readAsCSV, setField("source.format", "json"))
	HasColumns = defineKind("has_columns", Hint,
		"$file is read as lines because of its name, but looks like $title: to get its columns, add $1", readAsDetectedFormat)
	GuessedOutput = defineKind("guessed_output", Hint,
		"the format of the program's output was guessed, and falls back to lines if any invocation prints "+
			"plain text: specify it with $1 (lines, csv or json), right after the command",
		withUserValue(setFieldWithFlag("stages[].command_options.output_format", "", "command-output", "")))
	WantsTag = defineKind("wants_tag", Hint,
		"to get a \"filename\" column that shows which input each row came from, add $1 right after the command",
		setFieldWithFlag("stages[].command_options.tag", "true", "tag", "true"))
	WantsLines = defineKind("wants_lines", Hint, "to get each line of $input in a column named \"line\", add $1", readAsLines)
)

// The notes for an incremental run that first finishes the job of an earlier run.
var (
	ContinuedJob = defineKind("continued_job", Hint, "first continuing job $job, which an earlier run left unfinished")
	ItemsChanged = defineKind("items_changed", Notice,
		"some input changed before it was processed successfully: the next run of the command reads its latest content")
	EarlierDeadLetters = defineKind("earlier_dead_letters", Notice,
		"this run first finished the earlier job $job, which sent records to the dead letters")
)

// AlreadyComplete tells the user that the job with the given key is already complete.
var AlreadyComplete = defineKind("already_complete", Notice, "job $job with the key \"$key\" is complete, so nothing runs$detail")

// The notes about limits that fail a job, and how to raise them.
var (
	CallTimedOut            = defineKind("call_timed_out", Error, "the call ran longer than the $timeout allowed (raise --timeout)")
	MissedDeadline          = defineKind("missed_deadline", Error, "the job did not finish within $deadline of its submission")
	TooManyBad              = defineKind("too_many_bad", Error, "$records bad, but --max-bad allows $allowed")
	RetryWithoutInvocations = defineKind("retry_without_invocations", Hint, "to finish without the invocations that fail again: $1",
		remedyTemplate{command: runCommand("retry", "$job", "--max-bad", "$limit").command, settings: addFlag("store", "$store").settings})
	RetryWithLimit = defineKind("retry_with_limit", Hint,
		"to continue with a higher limit: $1",
		withUserValue(remedyTemplate{command: runCommand("retry", "$job", "--$flag", "$limit").command,
			settings: combineRemedies(addFlag("step", "$step"), addFlag("store", "$store")).settings}))
)

// The advice for a local run that can be continued.
var (
	RetryRun = defineKind("retry_run", Hint, "to run only what is missing: $1",
		remedyTemplate{command: runCommand("retry", "$job").command, settings: addFlag("store", "$store").settings})
	RetryInFull = defineKind("retry_in_full", Hint, "to complete the result: $1",
		remedyTemplate{command: runCommand("retry", "$job").command, settings: addFlag("store", "$store").settings})
	RetryRepeats    = defineKind("retry_repeats", Notice, "a retry runs the later steps again in full, because their input changes")
	RetryStartsOver = defineKind("retry_starts_over", Notice,
		"a retry starts from the beginning, because the job's shuffle data was on the workers' own disks")
	RetryAppends = defineKind("retry_appends", Notice,
		"a retry doesn't repeat finished calls, so the records that it recovers come after the others")
	RetryCannotAdd = defineKind("retry_cannot_add", Notice,
		"a retry can't add this incremental job's missing records, for example because two of its "+
			"steps had failures: repeat its command with another $1, or once with $2"+rebuildCautionText+"; "+repeatsCallsText,
		useOtherOutput, addOverwriteFlag)
	EditedInput = defineKind("edited_input", Hint,
		"if you have corrected the input, and each record is still at the same position: $1",
		remedyTemplate{command: runCommand("retry", "$job").command,
			settings: combineRemedies(addFlag("store", "$store"), addFlag("if-changed", "keep")).settings})
)

// The advice that depends on how the client runs the job.
var (
	UploadInput = defineKind("upload_input", Hint,
		"if the files are only on this machine, $1 sends them to the workers", addFlag("upload", "true"))
	UploadFile = defineKind("upload_file", Hint,
		"if the code needs a file from this machine, such as a model, $1 sends it to the workers",
		withUserValue(addFlag("upload-file", "PATH")))
	HostLacksFile = defineKind("host_lacks_file", Hint,
		"a host receives only the input and the files that the command names: send other files with $1",
		withUserValue(addFlag("upload-file", "FILE")))
	OutputOnWorkers = defineKind("output_on_workers", Notice,
		"-o FOLDER is a path on the workers, even with --upload: to get the result here, use -o FILE, or millrace run --ssh")
	Retry = defineKind("retry", Hint, "fix the cause, then continue with: $1", runCommand("retry", "$job"))
)

// The notes about a program's processes.
var (
	DeletedFiles = defineKind("deleted_files", Warning,
		"your code wrote $file in a temporary folder that the worker deletes: to keep files, write them to {out}, "+
			"or to an absolute path in a data root; for scratch files, use TMPDIR")
	ChildKilled = defineKind("child_killed", Notice,
		"$program left a child process running ($child), which was killed: if its work matters, end the script with wait")
	ChildAwaited = defineKind("child_awaited", Notice,
		"the program for $input has exited, and its invocation waits for a child process ($child) that "+
			"keeps its output open: if the child never ends, start it with >/dev/null 2>&1")
	FunctionNotSent = defineKind("function_not_sent", Notice,
		"$function is a function of your shell, so it is not available on other machines or workers: put it into a script")
)
