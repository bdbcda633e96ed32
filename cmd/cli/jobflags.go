package cli

import (
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// addJobFlags gives cmd all flags that say something of a job.
func addJobFlags(cmd *cobra.Command) *jobFlags {
	f := &jobFlags{cmd: cmd, apply: map[string]func(*pb.JobSpec){}, try: map[string]func(*pb.JobSpec){}}
	cmd.Flags().SortFlags = false
	f.processors()
	f.source()
	f.endless()
	f.sink()
	f.cut()
	f.limits()
	f.command()
	f.python()
	return f
}

// processorFlags make the job's stages.
var processorFlags = []string{"sql", "command", "python", "function", "mapper", "reducer"}

// spec says what the flags that were given say. Processors come first: other
// flags say more of the stages that they make.
func (f *jobFlags) spec(spec *pb.JobSpec) {
	for _, name := range processorFlags {
		if f.cmd.Flags().Changed(name) {
			f.apply[name](spec)
		}
	}
	if f.anyChanged("batches", "batch-records", "batch-bytes") {
		batch(spec).Batches, batch(spec).Records, batch(spec).Bytes = 0, 0, 0
	}
	for name, apply := range f.apply {
		if f.cmd.Flags().Changed(name) && !slices.Contains(processorFlags, name) {
			apply(spec)
		}
	}
}

func (f *jobFlags) anyChanged(names ...string) bool { return f.changed(names...) > 0 }

// changed is how many of the flags were given.
func (f *jobFlags) changed(names ...string) int {
	n := 0
	for _, name := range names {
		if f.cmd.Flags().Changed(name) {
			n++
		}
	}
	return n
}

func (f *jobFlags) processors() {
	f.text("sql", "", "query", "run a SQL query; FROM input reads the whole input, FROM batch one batch at a time",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: v}}} })
	f.text("command", "", "program", "run a program for each file or batch, with the records on its standard input",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Command{Command: v}}} })
	f.text("python", "", "FILE.py:FUNCTION", "call a Python function for each record",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Python{Python: v}}} })
	f.text("function", "", "name", "call a Go function that is compiled into this binary",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Function{Function: v}}} })
	f.mapReduce()
	f.text("columns", "", "columns", "the output columns of the program or Python function, such as 'id BIGINT, name VARCHAR'",
		func(s *pb.JobSpec, v string) {
			writers := stagesOf(s, func(s *pb.Stage) bool { return isCommand(s) || isPython(s) })
			for _, last := range writers[max(len(writers)-1, 0):] {
				last.Columns = v
			}
		})
	f.pairs("table", "name a file, folder or pattern as a table, such as users=users.csv (repeatable)",
		func(s *pb.JobSpec, v map[string]string) { s.Tables = merged(s.GetTables(), v) })
	f.tableOptions()
	f.text("time-zone", "", "name", "the time zone for queries, such as Europe/Vienna (default local)",
		func(s *pb.JobSpec, v string) { s.TimeZone = v })
	f.text("name", "", "name", "a name for the job, shown in lists", func(s *pb.JobSpec, v string) { s.Name = v })
}

func (f *jobFlags) source() {
	format, compression := pb.Format(0).Descriptor(), pb.Compression(0).Descriptor()
	f.enum("format", "f", "the input format (detected by default)", format,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { source(s).Format = pb.Format(v) })
	f.enum("compression", "", "the input compression (detected by default)", compression,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { source(s).Compression = pb.Compression(v) })
	f.text("record-start", "", "regexp", "read records of several lines; each begins with a line that matches, such as '^>'",
		func(s *pb.JobSpec, v string) { source(s).RecordStart = v })
	f.csv()
	f.text("types", "", "'name TYPE, …'", "override the detected column types, such as 'zip VARCHAR'",
		func(s *pb.JobSpec, v string) { source(s).Types = v })
	f.text("encoding", "", "name", "the text encoding, such as latin-1 or utf-16 (default utf-8)",
		func(s *pb.JobSpec, v string) { source(s).Encoding = v })
	f.boolean("hive-partitioning", "read folder names such as country=AT as columns; =false turns this off",
		func(s *pb.JobSpec, v bool) { source(s).HivePartitioning = &v })
	f.boolean("union-by-name", "combine CSV files that have different columns, matching them by name",
		func(s *pb.JobSpec, v bool) { source(s).UnionByName = v })
	f.bytes("max-record", "the maximum size of a record (default 16MiB)",
		func(s *pb.JobSpec, v int64) { source(s).MaxRecordBytes = &v })
}

func (f *jobFlags) csv() {
	flag(f, "csv-delimiter", "", "text", `the field separator, such as ';', '||', '\t', '\x01' or whitespace`, delimiter,
		func(s *pb.JobSpec, v string) { csv(s).Delimiter = &v })
	flag(f, "csv-quote", "", "byte", "the quote character; '' for none", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Quote = &v })
	flag(f, "csv-escape", "", "byte", "the character that escapes a quote inside a quoted field", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Escape = &v })
	f.boolean("csv-header", "the first line of each file is a header; =false if it is data",
		func(s *pb.JobSpec, v bool) { csv(s).Header = &v })
	f.count("csv-skip", "skip this many lines at the start of each file", 32,
		func(s *pb.JobSpec, v uint64) { csv(s).Skip = new(uint32(v)) })
	flag(f, "csv-comment", "", "byte", "the character that starts a comment line", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Comment = &v })
	f.list("csv-null", "text", "a value that means NULL, such as NA (repeatable)",
		func(s *pb.JobSpec, v []string) { csv(s).Nulls = v })
	f.boolean("csv-null-padding", "read missing fields at the end of a record as NULL",
		func(s *pb.JobSpec, v bool) { csv(s).NullPadding = &v })
	flag(f, "csv-decimal", "", "byte", "the decimal mark of numbers, such as ','", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Decimal = &v })
	flag(f, "csv-thousands", "", "byte", "the separator between groups of digits, such as '.'", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Thousands = &v })
	f.text("csv-date-format", "", "format", "the strftime format of dates, such as %d.%m.%Y",
		func(s *pb.JobSpec, v string) { csv(s).DateFormat = &v })
	f.text("csv-timestamp-format", "", "format", "the strftime format of timestamps",
		func(s *pb.JobSpec, v string) { csv(s).TimestampFormat = &v })
	f.boolean("csv-strict", "treat malformed CSV as bad records; =false reads it leniently",
		func(s *pb.JobSpec, v bool) { csv(s).Strict = &v })
}

func (f *jobFlags) endless() {
	f.boolean("follow", "keep running and process new input as it arrives", func(s *pb.JobSpec, v bool) {
		if follow(s); !v {
			s.Follow = nil
		}
	})
	f.duration("latency", "the target time from a record's arrival to its result (default 200ms)",
		func(s *pb.JobSpec, v time.Duration) { follow(s).Latency = durationpb.New(v) })
	f.duration("late", "how late a record can be and still count in its window (default 1s)",
		func(s *pb.JobSpec, v time.Duration) { follow(s).Late = durationpb.New(v) })
	f.duration("idle", "how long windows wait for an idle file or partition (default 5s)",
		func(s *pb.JobSpec, v time.Duration) { follow(s).Idle = durationpb.New(v) })
	f.text("since", "", "time", "skip input before this time: 2026-01-31, an age such as 7d, or now",
		func(s *pb.JobSpec, v string) { follow(s).Since = v })
	f.text("until", "", "now", "stop at the current end of the input, and print alerts instead of sending them",
		func(s *pb.JobSpec, v string) { follow(s).Until = v })
	f.enum("results", "", "when to emit groups (default final for time windows, otherwise changes)", pb.Results(0).Descriptor(),
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { follow(s).Results = pb.Results(v) })
	f.enum("on-gap", "", "the action to take if unread messages were deleted (default fail)", pb.Gap(0).Descriptor(),
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { follow(s).OnGap = pb.Gap(v) })
	f.boolean("keep-late", "set late records aside instead of dropping them",
		func(s *pb.JobSpec, v bool) { follow(s).KeepLate = v })
}

func (f *jobFlags) sink() {
	f.text("output", "o", "path", "write to one file (out.parquet, out.csv.gz), to a folder (out/), or to standard output (-)",
		func(s *pb.JobSpec, v string) { files(s).Folder = v })
	f.boolean("overwrite", "replace the output file, or everything in the output folder, once the result is complete",
		func(s *pb.JobSpec, v bool) { files(s).Overwrite = v })
	f.boolean("single", "in the output folder, write one file instead of one per batch",
		func(s *pb.JobSpec, v bool) { files(s).Single = v })
	f.text("output-name", "", "pattern", "in the output folder, write one file per input file, named with {dir}, {name}, {stem} and {ext}",
		func(s *pb.JobSpec, v string) { files(s).Name = v })
	f.text("partition-by", "", "columns", "in the output folder, write one file per value of these columns, in folders such as country=AT/year=2026",
		func(s *pb.JobSpec, v string) {
			files(s).PartitionBy = nil
			for column := range strings.SplitSeq(v, ",") {
				files(s).PartitionBy = append(files(s).PartitionBy, strings.TrimSpace(column))
			}
		})
}

func (f *jobFlags) cut() {
	f.count("batches", "split the input into this many batches", 64,
		func(s *pb.JobSpec, v uint64) { batch(s).Batches = v })
	f.count("partitions", "spread joins, groups and sorts over this many partitions (default: by size)", 32,
		func(s *pb.JobSpec, v uint64) { batch(s).Partitions = uint32(v) })
	f.count("batch-records", "put this many records in each batch", 64,
		func(s *pb.JobSpec, v uint64) { batch(s).Records = v })
	f.bytes("batch-bytes", "put about this much data in each batch",
		func(s *pb.JobSpec, v int64) { batch(s).Bytes = v })
	f.count("batch-files", "put up to this many whole files in each batch", 32,
		func(s *pb.JobSpec, v uint64) { batch(s).Files = uint32(v) })
	f.duration("delay", "wait until input is this old before processing it, counted from the job's start",
		func(s *pb.JobSpec, v time.Duration) { s.Delay = durationpb.New(v) })
}

func (f *jobFlags) limits() {
	f.count("retries", "retry a failed batch this many times (default 3)", 32,
		func(s *pb.JobSpec, v uint64) { n := uint32(v); s.Retries = &n })
	f.duration("timeout", "stop a batch attempt that runs longer than this",
		func(s *pb.JobSpec, v time.Duration) { limits(s).BatchTimeout = durationpb.New(v) })
	f.duration("deadline", "fail the job if it takes longer than this",
		func(s *pb.JobSpec, v time.Duration) { limits(s).Deadline = durationpb.New(v) })
	flag(f, "max-bad", "", "N or N%", "set aside up to this many bad records instead of failing (default 0)",
		func(v string) (string, error) { _, err := api.ParseMaxBad(v); return v, err },
		func(s *pb.JobSpec, v string) { limits(s).MaxBad = v })
	f.count("max-concurrency", "run at most this many batches at once", 32,
		func(s *pb.JobSpec, v uint64) { limits(s).MaxConcurrency = uint32(v) })
}

// sharing adds what says how a job shares a cluster with others.
func (f *jobFlags) sharing() {
	flag(f, "priority", "", "N", "jobs with a higher priority run first; -1000 to 1000 (default 0)", wholeNumber,
		func(s *pb.JobSpec, v int32) { s.Priority = v })
	flag(f, "weight", "", "number", "the job's share of slots among your jobs of the same priority (default 1)", fraction,
		func(s *pb.JobSpec, v float64) { s.Weight = &v })
	f.boolean("speculate", "also start a slow batch on an idle worker and use the first result; =false turns this off",
		func(s *pb.JobSpec, v bool) { s.Speculate = &v })
	f.pairs("label", "run only on workers that have this label (repeatable; all must match)",
		func(s *pb.JobSpec, v map[string]string) { s.Labels = merged(s.GetLabels(), v) })
}

func (f *jobFlags) command() {
	format := pb.Format(0).Descriptor()
	f.enum("command-format", "", "convert the program's input to this format", format,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) {
			for _, stage := range stagesOf(s, func(s *pb.Stage) bool { return isCommand(s) && !isReducer(s) }) {
				optionsOf(stage).InputFormat = pb.Format(v)
			}
		}, "parquet")
	f.enum("command-output", "", "the format of the program's output (default lines)", format,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) {
			options(s, func(o *pb.CommandOptions) { o.OutputFormat = pb.Format(v) })
		}, "parquet")
	flag(f, "ok-exit", "", "statuses", "the exit statuses that mean success, such as 0,1 for grep (default 0)", statuses,
		func(s *pb.JobSpec, v []uint32) { options(s, func(o *pb.CommandOptions) { o.OkExit = v }) })
	f.boolean("shell", "run the command with /bin/sh -c, for pipes, redirection and variables",
		func(s *pb.JobSpec, v bool) { options(s, func(o *pb.CommandOptions) { o.Shell = v }) })
	f.boolean("warm", "reuse one process for many batches; it must read and write Arrow",
		func(s *pb.JobSpec, v bool) { options(s, func(o *pb.CommandOptions) { o.Warm = v }) })
	f.pairs("env", "set an environment variable for the program (repeatable)",
		func(s *pb.JobSpec, v map[string]string) {
			options(s, func(o *pb.CommandOptions) { o.Env = merged(o.GetEnv(), v) })
		})
}

func merged(a, b map[string]string) map[string]string {
	all := make(map[string]string, len(a)+len(b))
	for _, m := range []map[string]string{a, b} {
		for k, v := range m {
			all[k] = v
		}
	}
	return all
}

// stagesOf are the stages that a flag says more of. With none the first gets it, and
// the check of the job says that it doesn't belong.
func stagesOf(spec *pb.JobSpec, is func(*pb.Stage) bool) []*pb.Stage {
	stages := slices.DeleteFunc(api.Stages(spec), func(s *pb.Stage) bool { return !is(s) })
	if len(stages) == 0 {
		return spec.GetStages()[:min(len(spec.GetStages()), 1)]
	}
	return stages
}

func isCommand(s *pb.Stage) bool { return s.GetCommand() != "" }
func isPython(s *pb.Stage) bool  { return s.GetPython() != "" }

// options changes the options of every command in the job.
func options(spec *pb.JobSpec, change func(*pb.CommandOptions)) {
	for _, stage := range stagesOf(spec, isCommand) {
		change(optionsOf(stage))
	}
}

// The parts of a job, made when they are not there.

func optionsOf(stage *pb.Stage) *pb.CommandOptions {
	if stage.CommandOptions == nil {
		stage.CommandOptions = &pb.CommandOptions{}
	}
	return stage.CommandOptions
}

func source(spec *pb.JobSpec) *pb.Source {
	if spec.Source == nil {
		spec.Source = &pb.Source{}
	}
	return spec.Source
}

func csv(spec *pb.JobSpec) *pb.Csv {
	if source(spec).Csv == nil {
		spec.Source.Csv = &pb.Csv{}
	}
	return spec.Source.Csv
}

func follow(spec *pb.JobSpec) *pb.Follow {
	if spec.Follow == nil {
		spec.Follow = &pb.Follow{}
	}
	return spec.Follow
}

func sink(spec *pb.JobSpec) *pb.Sink {
	if spec.Sink == nil {
		spec.Sink = &pb.Sink{}
	}
	return spec.Sink
}

func files(spec *pb.JobSpec) *pb.FileSink {
	if sink(spec).Files == nil {
		spec.Sink.Files = &pb.FileSink{}
	}
	return spec.Sink.Files
}

func batch(spec *pb.JobSpec) *pb.Batching {
	if spec.Batch == nil {
		spec.Batch = &pb.Batching{}
	}
	return spec.Batch
}

func limits(spec *pb.JobSpec) *pb.Limits {
	if spec.Limits == nil {
		spec.Limits = &pb.Limits{}
	}
	return spec.Limits
}
