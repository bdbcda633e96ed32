package cli

import (
	"slices"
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

// processorFlags make the job's one stage.
var processorFlags = []string{"sql", "command", "python", "function"}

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
	f.text("sql", "", "query", "run a query; FROM input is all of the input, FROM batch one micro-batch",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: v}}} })
	f.text("command", "", "program", "run a program for each batch: records on its standard input, results on its output",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Command{Command: v}}} })
	f.text("python", "", "FILE.py:FUNCTION", "call a Python function for each record",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Python{Python: v}}} })
	f.text("function", "", "name", "call a function of this binary",
		func(s *pb.JobSpec, v string) { s.Stages = []*pb.Stage{{Processor: &pb.Stage_Function{Function: v}}} })
	f.text("columns", "", "columns", "the columns of what the program or Python function writes, as in 'id BIGINT, name VARCHAR'",
		func(s *pb.JobSpec, v string) {
			writers := stagesOf(s, func(s *pb.Stage) bool { return isCommand(s) || isPython(s) })
			for _, last := range writers[max(len(writers)-1, 0):] {
				last.Columns = v
			}
		})
	f.pairs("table", "a table that the query may join with the input, and its file: users=users.csv",
		func(s *pb.JobSpec, v map[string]string) { s.Tables = merged(s.GetTables(), v) })
	f.text("time-zone", "", "name", "the time zone of queries, as in Europe/Vienna (this machine's)",
		func(s *pb.JobSpec, v string) { s.TimeZone = v })
	f.text("name", "", "name", "name the job, for people", func(s *pb.JobSpec, v string) { s.Name = v })
}

func (f *jobFlags) source() {
	format, compression := pb.Format(0).Descriptor(), pb.Compression(0).Descriptor()
	f.enum("format", "f", "the input's format, if it can't be told from names and content", format,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { source(s).Format = pb.Format(v) })
	f.enum("compression", "", "the input's compression, likewise", compression,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { source(s).Compression = pb.Compression(v) })
	flag(f, "csv-delimiter", "", "byte", `the byte between fields (\t is a tab)`, oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Delimiter = &v })
	flag(f, "csv-quote", "", "byte", "the byte around fields; '' for none", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Quote = &v })
	flag(f, "csv-escape", "", "byte", "the byte before a quote within a quoted field", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Escape = &v })
	f.boolean("csv-header", "the first line of each file names the columns (=false: it doesn't)",
		func(s *pb.JobSpec, v bool) { csv(s).Header = &v })
	f.count("csv-skip", "leave out this many lines at the start of each file", 32,
		func(s *pb.JobSpec, v uint64) { n := uint32(v); csv(s).Skip = &n })
	flag(f, "csv-comment", "", "byte", "the byte that begins a comment", oneByte,
		func(s *pb.JobSpec, v string) { csv(s).Comment = &v })
	f.text("csv-date-format", "", "format", "how dates are written, as in strftime: %d.%m.%Y",
		func(s *pb.JobSpec, v string) { csv(s).DateFormat = &v })
	f.text("csv-timestamp-format", "", "format", "how times are written, likewise",
		func(s *pb.JobSpec, v string) { csv(s).TimestampFormat = &v })
	f.boolean("csv-strict", "a record that breaks the rules of CSV is bad (=false: it is read as well as it can be)",
		func(s *pb.JobSpec, v bool) { csv(s).Strict = &v })
	f.text("types", "", "'name TYPE, …'", "the types of columns that the first records don't show",
		func(s *pb.JobSpec, v string) { source(s).Types = v })
	f.text("encoding", "", "name", "the encoding of text (utf-8), as in latin-1 or utf-16",
		func(s *pb.JobSpec, v string) { source(s).Encoding = v })
	f.boolean("hive-partitioning", "folders named like country=AT are columns (=false: they aren't)",
		func(s *pb.JobSpec, v bool) { source(s).HivePartitioning = &v })
	f.boolean("union-by-name", "unite files of different columns by name",
		func(s *pb.JobSpec, v bool) { source(s).UnionByName = v })
	f.bytes("max-record", "the longest record allowed (16MiB)",
		func(s *pb.JobSpec, v int64) { source(s).MaxRecordBytes = &v })
}

func (f *jobFlags) endless() {
	f.boolean("follow", "the input never ends: process it as it comes", func(s *pb.JobSpec, v bool) {
		if follow(s); !v {
			s.Follow = nil
		}
	})
	f.duration("latency", "how old a record may be when its results are there (200ms)",
		func(s *pb.JobSpec, v time.Duration) { follow(s).Latency = durationpb.New(v) })
	f.duration("late", "how far behind others of its time a record may come and still count (1s)",
		func(s *pb.JobSpec, v time.Duration) { follow(s).Late = durationpb.New(v) })
	f.duration("idle", "how long windows wait for a file or partition that says nothing (5s)",
		func(s *pb.JobSpec, v time.Duration) { follow(s).Idle = durationpb.New(v) })
	f.text("since", "", "time", "leave out what was before: 2026-01-31, a span such as 7d, or now",
		func(s *pb.JobSpec, v string) { follow(s).Since = v })
	f.text("until", "", "now", "end with what there is now, as if the input did; alerts are printed",
		func(s *pb.JobSpec, v string) { follow(s).Until = v })
	f.enum("results", "", "when groups are told (final for windows of time, else changes)", pb.Results(0).Descriptor(),
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { follow(s).Results = pb.Results(v) })
	f.enum("on-gap", "", "what to do when messages are gone that were to be read next (fail)", pb.Gap(0).Descriptor(),
		func(s *pb.JobSpec, v protoreflect.EnumNumber) { follow(s).OnGap = pb.Gap(v) })
	f.boolean("keep-late", "set records aside that are too late for their window",
		func(s *pb.JobSpec, v bool) { follow(s).KeepLate = v })
}

func (f *jobFlags) sink() {
	f.text("output", "o", "path", "write files into this folder, in place of standard output",
		func(s *pb.JobSpec, v string) { files(s).Folder = v })
	f.boolean("overwrite", "remove what is in that folder, once the result is complete",
		func(s *pb.JobSpec, v bool) { files(s).Overwrite = v })
	f.boolean("single", "write one file in all, in place of one for each batch",
		func(s *pb.JobSpec, v bool) { files(s).Single = v })
	f.text("output-name", "", "pattern", "write one file for each input file, named after it: {stem}.txt; {name}, {ext}, {dir} too",
		func(s *pb.JobSpec, v string) { files(s).Name = v })
}

func (f *jobFlags) cut() {
	f.count("batches", "cut the input into this many batches (by measured speed otherwise)", 64,
		func(s *pb.JobSpec, v uint64) { batch(s).Batches = v })
	f.count("batch-records", "cut it into batches of this many records", 64,
		func(s *pb.JobSpec, v uint64) { batch(s).Records = v })
	f.bytes("batch-bytes", "cut it into batches of about this size",
		func(s *pb.JobSpec, v int64) { batch(s).Bytes = v })
	f.count("batch-files", "let a batch hold as many whole files", 32,
		func(s *pb.JobSpec, v uint64) { batch(s).Files = uint32(v) })
	f.duration("delay", "process nothing before it is this old, from the start on (5s, 1m30s)",
		func(s *pb.JobSpec, v time.Duration) { s.Delay = durationpb.New(v) })
}

func (f *jobFlags) limits() {
	f.count("retries", "try a failed batch this many times more (3)", 32,
		func(s *pb.JobSpec, v uint64) { n := uint32(v); s.Retries = &n })
	f.duration("timeout", "kill an attempt at a batch after this time",
		func(s *pb.JobSpec, v time.Duration) { limits(s).BatchTimeout = durationpb.New(v) })
	f.duration("deadline", "fail the job when it is not done in this time",
		func(s *pb.JobSpec, v time.Duration) { limits(s).Deadline = durationpb.New(v) })
	flag(f, "max-bad", "", "N or N%", "set aside up to this many bad records, or this share of all, in place of failing (0)",
		func(v string) (string, error) { _, err := api.ParseMaxBad(v); return v, err },
		func(s *pb.JobSpec, v string) { limits(s).MaxBad = v })
	f.count("max-concurrency", "run at most this many batches at once", 32,
		func(s *pb.JobSpec, v uint64) { limits(s).MaxConcurrency = uint32(v) })
}

// sharing adds what says how a job shares a cluster with others.
func (f *jobFlags) sharing() {
	flag(f, "priority", "", "N", "serve it before jobs of lower priority (0; -1000 to 1000)", wholeNumber,
		func(s *pb.JobSpec, v int32) { s.Priority = v })
	flag(f, "weight", "", "number", "its share against your jobs of the same priority (1)", fraction,
		func(s *pb.JobSpec, v float64) { s.Weight = &v })
	f.boolean("speculate", "have a free worker begin a slow batch, too: the first to be done wins (=false: not that)",
		func(s *pb.JobSpec, v bool) { s.Speculate = &v })
	f.pairs("label", "run it on workers with this label only; of several labels, all",
		func(s *pb.JobSpec, v map[string]string) { s.Labels = merged(s.GetLabels(), v) })
}

func (f *jobFlags) command() {
	format := pb.Format(0).Descriptor()
	f.enum("command-format", "", "what the program reads, if not the input's own format", format,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) {
			options(s, func(o *pb.CommandOptions) { o.InputFormat = pb.Format(v) })
		}, "parquet")
	f.enum("command-output", "", "what the program writes (lines)", format,
		func(s *pb.JobSpec, v protoreflect.EnumNumber) {
			options(s, func(o *pb.CommandOptions) { o.OutputFormat = pb.Format(v) })
		}, "parquet")
	flag(f, "ok-exit", "", "statuses", "the program's exit statuses that mean success (0), as in 0,1", statuses,
		func(s *pb.JobSpec, v []uint32) { options(s, func(o *pb.CommandOptions) { o.OkExit = v }) })
	f.boolean("shell", "give the program's line to /bin/sh -c",
		func(s *pb.JobSpec, v bool) { options(s, func(o *pb.CommandOptions) { o.Shell = v }) })
	f.boolean("warm", "keep one process for many batches, with Arrow on its standard input and output",
		func(s *pb.JobSpec, v bool) { options(s, func(o *pb.CommandOptions) { o.Warm = v }) })
	f.pairs("env", "give the program a variable",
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
	stages := slices.DeleteFunc(slices.Clone(spec.GetStages()), func(s *pb.Stage) bool { return !is(s) })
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
		if stage.CommandOptions == nil {
			stage.CommandOptions = &pb.CommandOptions{}
		}
		change(stage.CommandOptions)
	}
}

// The parts of a job, made when they are not there.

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
