package jobflags

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// This file lists the job flags. Most definitions give a flag's name, the path of the JobSpec field that it sets, and
// its help text (see flag_types.go). A path that begins with "stages[]." is a field of a stage, and setTargetStages
// says which stages receive the value. The order of the definitions matters, because flags are applied in that order.

// AddJobFlags defines the job flags of cmd, such as --sql and --output. After cmd has parsed its command line,
// call Flags.Parse to get the job.
func AddJobFlags(cmd *cobra.Command) *Flags {
	f := &Flags{cmd: cmd}
	cmd.Flags().SortFlags = false
	f.addProcessorFlags()
	f.addSourceFlags()
	f.addIncrementalFlags()
	f.addStreamFlags()
	f.addSinkFlags()
	f.addBatchingFlags()
	f.addLimitFlags()
	f.addCommandFlags()
	f.addPythonFlags()
	f.addResourceFlags()
	return f
}

// AddInputFlags defines only the job flags that say how the input is read. After cmd has parsed its command
// line, call Flags.ParseInput.
func AddInputFlags(cmd *cobra.Command) *Flags {
	f := &Flags{cmd: cmd}
	f.addSourceFlags()
	f.addTimeZoneFlag()
	f.addMaxBadFlag()
	return f
}

// AddParamFlag defines only --param. After cmd has parsed its command line, call Flags.CheckJobOrQuery.
func AddParamFlag(cmd *cobra.Command) *Flags {
	f := &Flags{cmd: cmd}
	f.addParamFlag()
	return f
}

// processorFlags lists the flags that create the job's stages.
var processorFlags = []string{"sql", "command", "python", "function", "mapper", "reducer"}

// applyToSpec updates spec with the flags that the user gave. It applies them in the order in which they were defined,
// not in command-line order. Flags such as --mapper come first, because they create the stages that other flags
// configure.
func (f *Flags) applyToSpec(spec *pb.JobSpec) {
	f.appendStepStages(spec)
	for _, flag := range f.definitions {
		for _, occurrence := range flag.occurrences {
			f.applyOccurrence(spec, flag, occurrence)
		}
	}
}

// isAnyFlagSet reports whether one of the named flags is on the command line.
func (f *Flags) isAnyFlagSet(names ...string) bool {
	return slices.ContainsFunc(names, f.cmd.Flags().Changed)
}

func (f *Flags) addProcessorFlags() {
	f.addStepFlag("sql", "query", "run a SQL query, or the one in a .sql file; FROM input reads the whole input, FROM batch one batch at a time")
	f.addStepFlag("command", "program", "run a program for each file or batch; it reads standard input or the file {}, and writes to standard output or the file {out}")
	f.addStepFlag("python", "FILE.py:FUNCTION", "call a Python function for each record")
	f.addStepFlag("function", "name", "call a function by name: one of the workers' --function, or a Go function in their binary")
	f.addMapReduceFlags()
	f.addStringFlag("columns", "stages[].columns", "columns", "the output columns of the program or Python function, such as 'id BIGINT, name VARCHAR'").setTargetStages(f.stagesForColumnsFlag)
	f.addFieldFlag("table", "tables", "name a file, folder or pattern as a table, such as users=users.csv (repeatable)")
	f.addTableOptionFlag()
	f.addParamFlag()
	f.addTimeZoneFlag()
	f.addStringFlag("name", "name", "name", "a name for the job, shown in lists")
}

func (f *Flags) addParamFlag() {
	f.addFieldFlag("param", "params", "set a parameter: day=2026-01-31 is available as $day in queries, and as an environment variable in programs and functions (repeatable)")
}

func (f *Flags) addTimeZoneFlag() {
	f.addStringFlag("time-zone", "time_zone", "name", "the job's time zone, such as Europe/Vienna (default local)")
}

func (f *Flags) addSourceFlags() {
	f.addFieldFlag("format", "source.format", "the input format (detected by default; the format files reads each file as one record)")
	f.addFieldFlag("input-compression", "source.compression", "the input compression (detected by default)")
	f.addStringFlag("record-start", "source.record_start", "regexp", "read multi-line records, each starting at a line that matches this pattern, such as '^>'")
	f.addCSVFlags()
	f.addStringFlag("types", "source.types", "'name TYPE, …'", "override the detected column types, such as 'zip VARCHAR'")
	f.addFieldFlag("hidden", "source.hidden", "also read files and folders whose names begin with . or _")
	f.addFieldFlag("all-text", "source.all_text", "read all columns as text (VARCHAR), except those in --types")
	f.addStringFlag("encoding", "source.encoding", "name", "the text encoding, such as latin-1 or utf-16 (default: by byte order mark, or utf-8)")
	f.addFieldFlag("hive-partitioning", "source.hive_partitioning", "read folder names such as country=AT as columns; =false turns this off")
	f.addFieldFlag("union-by-name", "source.union_by_name", "combine CSV files that have different columns, matching them by name")
	f.addFieldFlag("max-record", "source.max_record_bytes", "the maximum size of a record (default 16MiB)")
}

func (f *Flags) addCSVFlags() {
	addFlag(f, "csv-delimiter", "source.csv.delimiter", "text", `the field separator, such as ';', '||', '\t', '\x01' or whitespace`, parseDelimiter)
	addFlag(f, "csv-quote", "source.csv.quote", "byte", "the quote character; '' for none", parseByte)
	addFlag(f, "csv-escape", "source.csv.escape", "byte", "the character that escapes a quote inside a quoted field", parseByte)
	f.addFieldFlag("csv-header", "source.csv.header", "the first line of each file is a header; =false if it is data")
	f.addFieldFlag("csv-skip", "source.csv.skip", "skip this many lines at the start of each file")
	addFlag(f, "csv-comment", "source.csv.comment", "byte", "the character that starts a comment line", parseByte)
	f.addListFlag("csv-null", "source.csv.nulls", "text", "a value that means NULL, such as NA (repeatable)")
	f.addFieldFlag("csv-null-padding", "source.csv.null_padding", "read missing fields at the end of a record as NULL")
	addFlag(f, "csv-decimal", "source.csv.decimal", "byte", "the decimal mark of numbers, such as ','", parseByte)
	addFlag(f, "csv-thousands", "source.csv.thousands", "byte", "the separator between groups of digits, such as '.'", parseByte)
	f.addDateFormatFlag()
	f.addFieldFlag("csv-strict", "source.csv.strict", "treat malformed CSV as bad records; =false reads it leniently")
}

// timeOfDayDirectivePattern matches the strftime directives for a time of day, such as %H.
var timeOfDayDirectivePattern = regexp.MustCompile(`%-?[HIMSTXc]`)

// addDateFormatFlag adds --csv-date-format. A format with a time of day applies to timestamps. Any other format applies
// to dates.
func (f *Flags) addDateFormatFlag() {
	const usage = "the strftime format of dates, such as %d.%m.%Y, or of timestamps, such as '%d.%m.%Y %H:%M' (repeatable)"
	const date, timestamp = "source.csv.date_format", "source.csv.timestamp_format"

	formats := map[string]string{}
	added := addRepeatableFlag(f, "csv-date-format", date, "format", usage, func(s string) (string, error) {
		path := date
		if timeOfDayDirectivePattern.MatchString(s) {
			path = timestamp
		}
		if before, given := formats[path]; given && before != s {
			return "", fmt.Errorf("the format %q was already given: keep one format for dates, and one for timestamps", before)
		}
		formats[path] = s
		return s, nil
	})

	added.extraFieldPaths = []string{timestamp}
	added.apply = func(spec *pb.JobSpec, _ any) {
		for path, format := range formats {
			setField(spec.ProtoReflect(), path, format)
		}
	}
}

func (f *Flags) addStreamFlags() {
	f.addBoolFlag("follow", "follow", "keep running and process new input as it arrives").apply = func(s *pb.JobSpec, on any) {
		s.Follow = cmp.Or(s.Follow, &pb.Follow{})
		if !on.(bool) {
			s.Follow = nil
		}
	}
	f.addFieldFlag("latency", "follow.latency", "make the job a stream, with this target time from a record's arrival to its result (default 200ms, or twice --delay)")
	f.addFieldFlag("late", "follow.late", "how late a record can be and still count in its window (default 1s)")
	f.addFieldFlag("idle", "follow.idle", "how long windows wait for an idle file or partition (default 1m, or the age of the records if that is longer)")
	addFlag(f, "since", "source.since", "time", "skip input before this time: 2026-01-31, an age such as 7d, or now", parseMessageValue[*pb.Since])
	// The flag --until sets no field here. The method resolveStreamMode applies it later.
	addFlag(f, "until", "", "now", "read to the current end of the input, as an ordinary job instead of a stream", parseUntil).apply = func(*pb.JobSpec, any) {}
	f.addFieldFlag("results", "follow.results", "when to emit groups (default final for time windows, otherwise changes)")
	f.addFieldFlag("on-gap", "source.on_gap", "the action to take if unread messages or files were deleted (default fail)")
	keepLate := f.addFieldFlag("keep-late", "follow.keep_late", "send late records to the dead letters; --keep-late=false drops them (default true)")
	keepLate.extraFieldPaths = []string{"follow.drop_late"}
	keepLate.apply = func(s *pb.JobSpec, on any) {
		setField(s.ProtoReflect(), "follow.keep_late", on)
		s.Follow.DropLate = !on.(bool)
	}
}

func (f *Flags) addSinkFlags() {
	f.addStringFlag("output", "sink.files.folder", "path", "write to one file (out.parquet, out.csv.gz), to a folder (out/, 'out/*.csv.gz', s3://bucket/out/), to a table (postgres://user@host/db?table=name, iceberg://host/namespace/table, the folder of a Delta table), to a topic (kafka://host:9092/topic?key=column), or to standard output (-). A path without a known extension is treated as a folder. A new folder uses the input's format if possible, and CSV otherwise; to choose the format, write -o 'lake/*.parquet'")
	f.addIfExistsFlag("overwrite", pb.IfExists_IF_EXISTS_OVERWRITE, "replace the output file, or everything in the output folder or table, once the result is complete")
	f.addIfExistsFlag("append", pb.IfExists_IF_EXISTS_APPEND, "add to the output folder or table, and delete nothing; new files use the folder's format, columns and partitions")
	f.addIfExistsFlag("overwrite-partitions", pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS, "in a partitioned folder, replace only the partitions that the result has rows for")
	f.addFieldFlag("unordered", "sink.unordered", "emit results as the invocations or calls finish, instead of in the input's order")
	f.addBoolFlag("keep-order", "", "keep the input's order, which is the default").apply = applyKeepOrder
	f.cmd.Flags().Lookup("keep-order").Hidden = true
	f.addFieldFlag("single", "sink.files.single", "in the output folder, write one file instead of one per batch")
	f.addStringFlag("output-name", "sink.files.name", "pattern", "in the output folder, write one file for each input file, line or value, named with placeholders such as {dir}/{stem}.txt")
	f.addIfExistsFlag("skip-existing", pb.IfExists_IF_EXISTS_SKIP_EXISTING, "with --output-name, process only the files, lines or values whose output is missing, and save each output as soon as it is complete")
	addFlag(f, "partition-by", "sink.files.partition_by", "columns", "in the output folder, write one file per value of these columns, in folders such as country=AT/year=2026", parseCommaList)
	f.addFieldFlag("compression", "sink.parquet.compression", "the compression of Parquet output (default snappy), or of the text files in a folder")
	f.addFieldFlag("row-group-size", "sink.parquet.row_group_size", "the maximum number of rows in a row group of Parquet output (default: about 122880)")
}

// applyKeepOrder applies --keep-order (-k, as in GNU parallel), which overrides --unordered.
func applyKeepOrder(spec *pb.JobSpec, keep any) {
	if keep.(bool) && spec.GetSink().GetUnordered() {
		spec.Sink.Unordered = false
	}
}

func (f *Flags) addBatchingFlags() {
	f.addBatchFlag()
	f.addFieldFlag("delay", jobspec.BatchDelayPath, "the time between batches, such as 500ms: the batches that read the input start at least this far apart. "+
		"In a stream, it is the longest that a batch stays open, so a full batch leaves earlier")
	f.addFieldFlag("partitions", "batch.partitions", "spread joins, groups and sorts over this many partitions (default: based on the data size)")
	f.addFieldFlag("start-after", "start_after", "wait this long before the job starts; in a stream, each record waits until it is this old")
}

func (f *Flags) addLimitFlags() {
	f.addFieldFlag("retries", "retries", "retry a failed batch or call this many times (default 3, but a program that fails for a file, line or value is retried only if you set this flag); with 0, Millrace also makes no extra attempt on another host, and doesn't rerun your code after losing a worker")
	f.addFieldFlag("timeout", "limits.batch_timeout", "stop a call, an invocation or a batch attempt that runs longer than this")
	addFlag(f, "rate", "limits.rate", "N/s", "start at most this many calls or invocations of a step, across all workers, such as 100/s, 3000/m or 500/h", f.parseRate)
	f.addFieldFlag("deadline", "limits.deadline", "fail the job if it takes longer than this")
	f.addMaxBadFlag()
	f.addFieldFlag("concurrency", "limits.concurrency", "run this many calls, programs or batches of a step at once, across all workers (default: one per slot; 32 for async def)")
	f.addFieldFlag("speculate", "speculate", "run a second copy of a slow batch in an idle slot, and use whichever finishes first (default: only for queries)")
}

func (f *Flags) addMaxBadFlag() {
	addFlag(f, "max-bad", "limits.max_bad", "N or N%", "save up to this many bad records or failed program invocations as dead letters instead of failing the job. Without this flag, the first bad record fails the job, but a failed invocation doesn't stop the others. With 0, the job stops at the first failure of either kind", parseMessageValue[*pb.BadRecordLimit])
}

// AddClusterSharingFlags adds the flags that control how a job shares a cluster with other jobs, such as --priority.
func (f *Flags) AddClusterSharingFlags() {
	f.addFieldFlag("priority", "priority", "jobs with a higher priority run first; -1000 to 1000 (default 0). After waiting for 30s, a job stops "+
		"batches whose priority is at least 100 lower, which lose their work and repeat their side effects")
	f.addFieldFlag("weight", "weight", "the job's share of slots among your jobs of the same priority (default 1)")
	f.addFieldFlag("keep-warm", "keep_warm", "keep idle Python and --warm processes for this long (at most 1h), so that your next job with this flag and the same step can reuse them; reused processes don't reload files that change on the worker")
	f.addStringFlag("python-env", "stages[].python_options.environment", "name", "call the function in the workers' Python environment with this name").setTargetStages(pythonStages)
	f.addFieldFlag("label", "worker_labels", "run only on workers that have this label (repeatable; all must match)")
}

func (f *Flags) addCommandFlags() {
	f.addFieldFlag("each-line", "stages[].command_options.each_line", "run the program once for each line or record, substituting its values for {}, {1} or {name}").setTargetStages(nonReducerCommandStages)
	f.addHiddenAlias("colsep", "csv-delimiter", "each-line")
	f.addEnumFlag("command-format", "stages[].command_options.input_format", "convert the program's input to this format").setTargetStages(nonReducerCommandStages)
	f.addEnumFlag("command-output", "stages[].command_options.output_format", "the format of the program's output (default: text, in which JSON and CSV are detected)").setTargetStages(commandStages)
	f.addFieldFlag("tag", "stages[].command_options.tag", "put each invocation's values or file name before its output, as columns").setTargetStages(nonReducerCommandStages)
	addFlag(f, "ok-exit", "stages[].command_options.ok_exit", "statuses", "the exit statuses that mean success, such as 0,1 for grep (default 0)", parseExitStatuses).setTargetStages(commandStages)
	addFlag(f, "shell", "stages[].command_options.shell", "bool", "run the command with /bin/sh, for pipes, redirection and variables; --shell=bash uses bash", parseShell).setTargetStages(commandStages)
	f.cmd.Flags().Lookup("shell").NoOptDefVal = "true"
	f.addFieldFlag("warm", "stages[].command_options.warm", "reuse one process for many batches; it must read and write Arrow").setTargetStages(commandStages)
	f.addFieldFlag("env", "stages[].command_options.env", "set an environment variable for the program or Python function (repeatable)").apply = setStageEnv
}

func (f *Flags) addPythonFlags() {
	f.addPythonBatchesFlag()
	f.addHiddenAlias("batch-format", "python-batches")
	f.addFieldFlag("call-size", "stages[].python_options.size", "with --python-batches, the number of records per call (default: based on measured speed)").setTargetStages(batchedPythonStages)
	f.addFieldFlag("python-arg", "stages[].python_options.args", "pass a keyword argument to the class or function, such as model=small (repeatable)").setTargetStages(pythonStages)
	f.addFieldFlag("threads", "stages[].python_options.threads", "run the calls in threads of one process, for a function that mostly waits").setTargetStages(pythonStages)
	addFlag(f, "state-by", "stages[].python_options.state_by", "columns",
		"keep a state for each value of these columns, and call the function as f(record, state)", parseCommaList).setTargetStages(pythonStages)
	f.addFieldFlag("state-ttl", "stages[].python_options.state_ttl",
		"when a key has received no record for this long, call the function with None and drop the key's state").setTargetStages(pythonStages)
	addFlag(f, "requirements", "stages[].python_options.requirements", "file",
		"install the packages in this requirements file for the function; each worker needs uv",
		func(path string) (string, error) { return readRequirements(path, nil) }).setTargetStages(pythonStages)
	f.addStringFlag("python-interpreter", "stages[].python_options.interpreter", "program", "the Python to run (default: the active virtual environment, or python3)").setTargetStages(pythonStages)
}

func (f *Flags) addResourceFlags() {
	f.addFieldFlag("cpus", "stages[].cpus", "give each process this many slots and threads (default 1)").setTargetStages(commandAndPythonStages)
	f.addFieldFlag("memory", "stages[].memory_bytes", "give each process as many slots as hold this much memory, such as 4GiB").setTargetStages(commandAndPythonStages)
	f.addFieldFlag("gpus", "stages[].gpus", "give each process this many GPUs, or a share of one such as 0.5").setTargetStages(commandAndPythonStages)
}

// setStageEnv adds environment variables to every stage that runs a program or a Python function.
func setStageEnv(spec *pb.JobSpec, env any) {
	for _, stage := range commandAndPythonStages(spec) {
		field := "command_options.env"
		if isPython(stage) {
			field = "python_options.env"
		}
		setField(stage.ProtoReflect(), field, env)
	}
}

// commandAndPythonStages returns the stages that run a program or a Python function.
func commandAndPythonStages(spec *pb.JobSpec) []*pb.Stage {
	return matchingStagesOrFirst(spec, func(s *pb.Stage) bool { return isCommand(s) || isPython(s) })
}

func commandStages(spec *pb.JobSpec) []*pb.Stage { return matchingStagesOrFirst(spec, isCommand) }
func pythonStages(spec *pb.JobSpec) []*pb.Stage  { return matchingStagesOrFirst(spec, isPython) }

// nonReducerCommandStages returns the stages that run a program, except reducers.
func nonReducerCommandStages(spec *pb.JobSpec) []*pb.Stage {
	return matchingStagesOrFirst(spec, func(s *pb.Stage) bool { return isCommand(s) && !isReducer(s) })
}

// batchedPythonStages returns the stages that call a Python function with batches.
func batchedPythonStages(spec *pb.JobSpec) []*pb.Stage {
	takesBatches := func(s *pb.Stage) bool { return s.GetPythonOptions().GetBatches() }
	return matchingStagesOrFirst(&pb.JobSpec{Stages: pythonStages(spec)}, takesBatches)
}

// stagesForColumnsFlag returns the stages that --columns applies to. In a chain of steps, these are all stages that run
// a program or a Python function. For a job file, or for a mapper and a reducer, it returns only the last such stage.
func (f *Flags) stagesForColumnsFlag(spec *pb.JobSpec) []*pb.Stage {
	stages := commandAndPythonStages(spec)
	if !slices.ContainsFunc(stages, func(s *pb.Stage) bool { return isCommand(s) || isPython(s) }) {
		// A named function may be written in Go, which takes no columns, so it comes into question only now.
		stages = matchingStagesOrFirst(spec, func(s *pb.Stage) bool { return s.GetFunction() != "" })
	}
	if f.hasMultipleSteps() {
		return stages
	}
	return stages[max(len(stages)-1, 0):]
}

// matchingStagesOrFirst returns the stages that match the predicate. If none match, it returns the first stage, so
// that jobspec.Check can report a misplaced flag, such as --shell with --sql.
func matchingStagesOrFirst(spec *pb.JobSpec, matches func(*pb.Stage) bool) []*pb.Stage {
	stages := slices.DeleteFunc(jobspec.FlattenedStages(spec), func(s *pb.Stage) bool { return !matches(s) })
	if len(stages) == 0 {
		return spec.GetStages()[:min(len(spec.GetStages()), 1)]
	}
	return stages
}

func isCommand(s *pb.Stage) bool { return s.GetCommand() != "" }
func isPython(s *pb.Stage) bool  { return s.GetPython() != "" }

// ensureSource returns the job's source, and creates it if it is missing.
func ensureSource(spec *pb.JobSpec) *pb.Source {
	if spec.Source == nil {
		spec.Source = &pb.Source{}
	}
	return spec.Source
}
