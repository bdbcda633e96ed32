package jobspec

import (
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/formats"
)

// rules runs the checks that go beyond whether a single field applies to the job and is within bounds.
func (c *checker) rules(spec *pb.JobSpec) {
	c.source(spec)
	c.tables(spec)
	c.stages(spec)
	c.sink(spec.GetSink())
	c.exclusive("keep one", batchSizeFields(spec.GetBatch())...)
	c.streamBatches(spec)
	c.namedOutputs(spec)
	c.partitionedOutputs(spec)
	c.sortedStages(spec)
	c.urls(spec)
	c.connectors(spec)
	c.ifExists(spec)
	c.table(spec)
	c.incremental(spec)
	c.ifChanged(spec)
	c.stageLabels(spec)
	c.memoryLimit(spec)
	c.params(spec)
}

// streamBatches refuses a stream's batch size or interval if another option keeps the stream from applying it.
func (c *checker) streamBatches(spec *pb.JobSpec) {
	if spec.GetFollow() == nil {
		return
	}
	interval := spec.GetBatch().GetInterval()
	if latency := spec.GetFollow().GetLatency(); latency != nil && interval.AsDuration() > latency.AsDuration() {
		problem := fmt.Sprintf("waits %s, which is longer than follow.latency allows (%s)",
			FormatDuration(interval.AsDuration()), FormatDuration(latency.AsDuration()))
		c.add("batch.interval", problem, "shorten the interval, or leave out follow.latency")
	}
	batch := presence{"batch.interval", interval != nil}
	if spec.GetBatch().GetRecords() > 0 {
		batch = presence{"batch.records", true}
	}
	c.exclusive("an unordered stream takes each record alone, so keep one", batch, presence{"sink.unordered", spec.GetSink().GetUnordered()})
}

// presence records whether a field is set.
type presence struct {
	field string
	set   bool
}

// exclusive reports a fault if more than one of the fields is set.
func (c *checker) exclusive(hint string, fields ...presence) {
	given := make([]endpoint.Presence, len(fields))
	for i, field := range fields {
		given[i] = endpoint.Given(field.field, field.set)
	}
	endpoint.Checker{Add: c.add}.Exclusive(hint, given...)
}

const sourceHint = "one of files, stdin, records, range, lists and kafka"

func (c *checker) source(spec *pb.JobSpec) {
	s := spec.GetSource()
	lacking := LacksInput(spec)
	if s == nil && lacking {
		c.add("source", "is missing", "name the input with "+sourceHint)
		return
	}
	own := endpoint.SourceField(s)
	kinds := []presence{
		{"source.files", len(s.GetFiles()) > 0}, {"source.stdin", s.GetStdin()},
		{"source.records", len(s.GetRecords()) > 0}, {"source.range", s.GetRange() != nil},
		{"source.lists", len(s.GetLists()) > 0}, {"source." + string(own), own != ""},
	}
	if lacking {
		c.add("source", "is empty", sourceHint)
	}
	// A source may have both files and topics. The files are read first.
	if topics := kinds[len(kinds)-1]; kinds[0].set && topics.set {
		kinds = kinds[:len(kinds)-1]
	}
	c.exclusive("keep one", kinds...)
	c.files(s)
	c.inline(s)
	c.lists(spec)
	c.csv(s)
	c.recordStart(s)
	if s.GetFormat() == pb.Format_FORMAT_FILES {
		c.wholeFiles(spec)
	}
}

// wholeFiles refuses the options that have no meaning if each file is one record.
func (c *checker) wholeFiles(spec *pb.JobSpec) {
	s := spec.GetSource()
	for _, option := range []presence{
		{"source.compression", Compresses(s.GetCompression())}, {"follow", spec.GetFollow() != nil},
	} {
		if option.set {
			c.add(option.field, "can't be used with source.format files", "each file is read once, as it is")
		}
	}
}

func (c *checker) files(s *pb.Source) {
	for i, file := range s.GetFiles() {
		if file == "" {
			c.add(fmt.Sprintf("source.files[%d]", i), "is empty", "a file, a folder or a pattern")
		}
	}
}

// urls checks the URLs in the source and the sink.
func (c *checker) urls(spec *pb.JobSpec) {
	isStream := spec.GetFollow() != nil
	check := func(field, path string) bool {
		if isStream && location.IsURL(path) && location.Check(path) == nil {
			c.add(field, "is a URL", "a stream reads only local files; to process only the new objects of a bucket, run the job with --incremental in place of --follow, as from cron")
			return false
		}
		return c.url(field, path)
	}
	for i, file := range spec.GetSource().GetFiles() {
		if !location.IsURL(file) {
			continue
		}
		if field := fmt.Sprintf("source.files[%d]", i); namesConnector(file) && len(spec.GetSource().GetFiles()) > 1 {
			c.add(field, "is in "+kindOf(file).Name+", and not the only input", "name each input in the query, as in FROM 'URL' UNION ALL BY NAME FROM 'a.csv'")
			break
		} else if namesConnector(file) {
			c.connectorInput(field, file, isStream && !kindOf(file).Follows)
		} else if !location.IsCatalog(file) && !check(field, file) {
			break
		} else if err := location.CheckTable(file); err != nil {
			c.add(field, "is "+quoted(location.Redacted(file)), err.Error())
		}
	}
	check("source.folder", spec.GetSource().GetFolder())
	if folder := spec.GetSink().GetFiles().GetFolder(); location.Of(folder).IsWeb() {
		c.add("sink.files.folder", "is on a web server, which can only be read", "a folder, s3://, gs:// or az://; or sink.webhook in a job file, to send each row")
	} else if err := location.CheckTable(folder); err != nil {
		c.add("sink.files.folder", "is "+quoted(location.Redacted(folder)), err.Error())
	}
}

// url checks a field that takes a path or a URL, and reports whether it is valid.
func (c *checker) url(field, path string) bool {
	err := location.Check(path)
	if err != nil {
		c.add(field, "is "+quoted(location.Redacted(path)), err.Error())
	}
	return err == nil
}

// inline checks the sources that are part of the spec: records and range.
func (c *checker) inline(s *pb.Source) {
	size := 0
	for i, record := range s.GetRecords() {
		size += len(record)
		if strings.ContainsAny(record, "\n") {
			c.add(fmt.Sprintf("source.records[%d]", i), "holds a newline", "each record must be one line")
		}
	}
	if size > MaxInlineBytes {
		c.add("source.records", fmt.Sprintf("have %d bytes", size),
			fmt.Sprintf("at most %d in all; put them in a file", MaxInlineBytes))
	}
	if r := s.GetRange(); r.GetTo() < r.GetFrom() {
		c.add("source.range", fmt.Sprintf("runs from %d to %d", r.GetFrom(), r.GetTo()), "to must be at least from")
	} else if r.GetTo()-r.GetFrom() < 0 {
		c.add("source.range", "is too long", "at most 9223372036854775807 integers")
	}
	if s.GetRange() != nil && formats.Of(s.GetFormat()).HasColumns() {
		c.add("source.format", "is "+ShortName(s.GetFormat()), "a range is lines")
	}
	if len(s.GetRecords()) > 0 && formats.Of(s.GetFormat()).Binary() {
		c.add("source.format", "is "+ShortName(s.GetFormat()), "records are "+formats.Names(formats.Text).Or())
	}
}

func (c *checker) stage(at string, stage *pb.Stage) {
	switch p := stage.GetProcessor().(type) {
	case nil:
		c.add(at, "has no processor", "one of sql, command, python, function and repeat")
	case *pb.Stage_Sql:
		c.blank(at+".sql", p.Sql)
	case *pb.Stage_Command:
		c.blank(at+".command", p.Command)
		c.commandLine(at+".command", p.Command, stage.GetCommandOptions())
	case *pb.Stage_Function:
		c.blank(at+".function", p.Function)
	case *pb.Stage_Python:
		if _, _, ok := SplitPython(p.Python); !ok {
			c.add(at+".python", "is "+quoted(p.Python), "give a file and a function, as in clean.py:parse")
		}
		c.pythonModes(at, stage)
	}
	c.needs(at, stage)
	if options := stage.GetCommandOptions(); options != nil {
		c.command(at, options)
	}
}

// blank rejects text that is only whitespace. Empty text is left to the check of the field's length.
func (c *checker) blank(at, text string) {
	if text != "" && strings.TrimSpace(text) == "" {
		c.add(at, "is blank", "give it a value")
	}
}

// commandLine checks that a command can be split into words.
func (c *checker) commandLine(at, line string, options *pb.CommandOptions) {
	if HasShell(options) || strings.TrimSpace(line) == "" {
		return
	}
	switch _, err := SplitCommand(line); {
	case errors.Is(err, errOpenQuote):
		c.add(at, "has a quote that is never closed", "close it, or escape it with a backslash")
	case errors.Is(err, errLastEscape):
		c.add(at, "ends in a backslash", "remove it, or write two for a literal backslash")
	}
}

func (c *checker) command(at string, options *pb.CommandOptions) {
	at += ".command_options"
	statuses := options.GetOkExit()
	for i, status := range statuses[:min(len(statuses), MaxOkExits)] { // a list that is too long is reported by the length check
		if status > MaxExitStatus {
			c.add(fmt.Sprintf("%s.ok_exit[%d]", at, i), fmt.Sprintf("is %d", status), fmt.Sprintf("it must be from 0 to %d", MaxExitStatus))
		}
	}
	c.variables(at, options.GetEnv())
	if f := options.GetInputFormat(); !formats.Of(f).Piped {
		c.add(at+".input_format", "is "+ShortName(f), formats.Names(formats.Piped).Or()+": a program reads a stream")
	}
	if f := options.GetOutputFormat(); !formats.Of(f).Piped {
		c.add(at+".output_format", "is "+ShortName(f), formats.Names(formats.Piped).Or()+": a program writes a stream")
	}
	if options.GetWarm() {
		c.warm(at, options)
	}
}

// warm checks the formats of a warm command, which reads and writes Arrow.
func (c *checker) warm(at string, options *pb.CommandOptions) {
	for _, f := range []struct {
		name   string
		format pb.Format
	}{{"input_format", options.GetInputFormat()}, {"output_format", options.GetOutputFormat()}} {
		if f.format != pb.Format_FORMAT_UNSPECIFIED && f.format != pb.Format_FORMAT_ARROW {
			c.add(at+"."+f.name, "is "+ShortName(f.format), "a warm command always uses arrow; leave it out")
		}
	}
}

func (c *checker) sink(s *pb.Sink) {
	if f := s.GetFormat(); formats.Of(f).InputOnly && f != pb.Format_FORMAT_FILES {
		c.add("sink.format", "is "+ShortName(f)+", which is only for input", formats.Names(formats.Writable).Or())
	}
	if s.GetFiles() != nil && s.GetFiles().GetFolder() == "" {
		c.add("sink.files", "can't be used without sink.files.folder", "name the folder that files go to")
	}
}

// batchSizeFields returns the mutually exclusive ways to set the batch size.
func batchSizeFields(b *pb.Batching) []presence {
	return []presence{
		{"batch.batches", b.GetBatches() > 0}, {"batch.records", b.GetRecords() > 0}, {"batch.bytes", b.GetBytes() > 0},
	}
}
