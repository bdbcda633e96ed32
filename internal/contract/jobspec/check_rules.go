package jobspec

import (
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/formats"
)

// checkCrossFieldRules runs the checks that go beyond whether a single field applies to the job and is within bounds.
func (c *specChecker) checkCrossFieldRules(spec *pb.JobSpec) {
	c.checkSource(spec)
	c.checkNamedTables(spec)
	c.checkStages(spec)
	c.checkSink(spec.GetSink())
	c.checkMutuallyExclusive("keep one", batchSizeFields(spec.GetBatch())...)
	c.checkStreamBatching(spec)
	c.checkNamedOutputs(spec)
	c.checkPartitionBy(spec)
	c.checkSortExchanges(spec)
	c.checkSourceAndSinkURLs(spec)
	c.checkConnectors(spec)
	c.checkIfExists(spec)
	c.checkLakehouseOutput(spec)
	c.checkIncremental(spec)
	c.checkIfChanged(spec)
	c.checkLabelConflicts(spec)
	c.checkMemoryLimit(spec)
	c.checkParams(spec)
}

// SpecifiesBatchSize reports whether a job says how its input is divided into batches.
func SpecifiesBatchSize(spec *pb.JobSpec) bool {
	b := spec.GetBatch()
	return b.GetBatches() > 0 || b.GetRecords() > 0 || b.GetBytes() > 0 || b.GetFiles() > 0
}

// BatchDelayPath is the path of the field that specifies the time between batches.
const BatchDelayPath = "batch.delay"

// checkStreamBatching refuses a stream's batch size or delay if another option keeps the stream from applying it.
func (c *specChecker) checkStreamBatching(spec *pb.JobSpec) {
	if spec.GetFollow() == nil {
		return
	}

	delay := spec.GetBatch().GetDelay()
	if latency := spec.GetFollow().GetLatency(); latency != nil && delay.AsDuration() > latency.AsDuration() {
		problem := fmt.Sprintf("waits %s, which is longer than follow.latency allows (%s)",
			FormatDuration(delay.AsDuration()), FormatDuration(latency.AsDuration()))
		c.addError(BatchDelayPath, problem, "shorten the delay, or leave out follow.latency")
	}

	batch := fieldPresence{BatchDelayPath, delay != nil}
	if spec.GetBatch().GetRecords() > 0 {
		batch = fieldPresence{"batch.records", true}
	}
	c.checkMutuallyExclusive("an unordered stream takes each record alone, so keep one", batch,
		fieldPresence{"sink.unordered", spec.GetSink().GetUnordered()})
}

// fieldPresence records whether a field is set.
type fieldPresence struct {
	path  string
	isSet bool
}

// checkMutuallyExclusive adds a fault if more than one of the fields is set.
func (c *specChecker) checkMutuallyExclusive(hint string, fields ...fieldPresence) {
	given := make([]connectorspec.FieldPresence, len(fields))
	for i, field := range fields {
		given[i] = connectorspec.NewFieldPresence(field.path, field.isSet)
	}
	connectorspec.Checker{AddError: c.addError}.CheckMutuallyExclusive(hint, given...)
}

const sourceChoicesHint = "one of files, stdin, records, range, lists and kafka"

// checkSource checks that a job has exactly one kind of input, and then the options of that input.
func (c *specChecker) checkSource(spec *pb.JobSpec) {
	s := spec.GetSource()
	lacksInput := LacksRequiredInput(spec)
	if s == nil && lacksInput {
		c.addError("source", "is missing", "name the input with "+sourceChoicesHint)
		return
	}

	connectorField := connectorspec.SourceFieldName(s)
	inputs := []fieldPresence{
		{"source.files", len(s.GetFiles()) > 0}, {"source.stdin", s.GetStdin()},
		{"source.records", len(s.GetRecords()) > 0}, {"source.range", s.GetRange() != nil},
		{"source.lists", len(s.GetLists()) > 0}, {"source." + string(connectorField), connectorField != ""},
	}
	if lacksInput && !MayHaveEmptyRecords(spec) {
		c.addError("source", "is empty", sourceChoicesHint)
	}

	// A source may have both files and topics. The files are read first.
	if topics := inputs[len(inputs)-1]; inputs[0].isSet && topics.isSet {
		inputs = inputs[:len(inputs)-1]
	}
	c.checkMutuallyExclusive("keep one", inputs...)

	c.checkSourceFiles(s)
	c.checkInlineSource(s)
	c.checkSourceLists(spec)
	c.checkCSVDialect(s)
	c.checkRecordStartPattern(s)
	if s.GetFormat() == pb.Format_FORMAT_FILES {
		c.checkFilesFormatInput(spec)
	}
}

// checkFilesFormatInput refuses the options that have no meaning if each file is one record.
func (c *specChecker) checkFilesFormatInput(spec *pb.JobSpec) {
	s := spec.GetSource()
	for _, option := range []fieldPresence{
		{"source.compression", IsCompressed(s.GetCompression())}, {"follow", spec.GetFollow() != nil},
	} {
		if option.isSet {
			c.addError(option.path, "can't be used with source.format files", "each file is read once, as it is")
		}
	}
}

func (c *specChecker) checkSourceFiles(s *pb.Source) {
	for i, file := range s.GetFiles() {
		if file == "" {
			c.addError(fmt.Sprintf("source.files[%d]", i), "is empty", "a file, a folder or a pattern")
		}
	}
}

// checkSourceAndSinkURLs checks the URLs in the source and the sink.
func (c *specChecker) checkSourceAndSinkURLs(spec *pb.JobSpec) {
	isStream := spec.GetFollow() != nil
	checkInputLocation := func(field, path string) (valid bool) {
		if isStream && location.IsURL(path) && location.Check(path) == nil {
			c.addError(field, "is a URL",
				"a stream reads only local files; to process only the new objects of a bucket, run the job with --incremental in place of --follow, as from cron")
			return false
		}
		return c.checkLocation(field, path)
	}

	// A job may list thousands of URLs with the same mistake, so some errors end the loop.
	for i, file := range spec.GetSource().GetFiles() {
		if !location.IsURL(file) {
			continue
		}
		field := fmt.Sprintf("source.files[%d]", i)

		if isConnectorURL(file) {
			kind := connectorKindOrDefault(file)
			if len(spec.GetSource().GetFiles()) > 1 {
				c.addError(field, "is in "+kind.Name+", and not the only input",
					"name each input in the query, as in FROM 'URL' UNION ALL BY NAME FROM 'a.csv'")
				break
			}
			c.checkConnectorInput(field, file, isStream && !kind.SupportsStreaming)
			continue
		}

		if !location.IsCatalogTable(file) {
			if valid := checkInputLocation(field, file); !valid {
				break
			}
		}
		if err := location.CheckAllowingCatalog(file); err != nil {
			c.addError(field, "is "+quoteTruncated(location.Redacted(file)), err.Error())
		}
	}
	checkInputLocation("source.folder", spec.GetSource().GetFolder())

	if folder := spec.GetSink().GetFiles().GetFolder(); location.Parse(folder).IsWeb() {
		c.addError("sink.files.folder", "is on a web server, which can only be read",
			"a folder, s3://, gs:// or az://; or sink.webhook in a job file, to send each row")
	} else if err := location.CheckAllowingCatalog(folder); err != nil {
		c.addError("sink.files.folder", "is "+quoteTruncated(location.Redacted(folder)), err.Error())
	}
}

// checkLocation checks a field that takes a path or a URL, and reports whether it is valid.
func (c *specChecker) checkLocation(field, path string) bool {
	err := location.Check(path)
	if err != nil {
		c.addError(field, "is "+quoteTruncated(location.Redacted(path)), err.Error())
	}
	return err == nil
}

// checkInlineSource checks the sources that are part of the spec: records and range.
func (c *specChecker) checkInlineSource(s *pb.Source) {
	size := 0
	for i, record := range s.GetRecords() {
		size += len(record)
		if strings.ContainsAny(record, "\n") {
			c.addError(fmt.Sprintf("source.records[%d]", i), "holds a newline", "each record must be one line")
		}
	}
	if size > MaxInlineBytes {
		c.addError("source.records", fmt.Sprintf("have %d bytes", size),
			fmt.Sprintf("at most %d in all; put them in a file, or send them as an upload (SubmitJobRequest.uploads)", MaxInlineBytes))
	}

	if r := s.GetRange(); r.GetTo() < r.GetFrom() {
		c.addError("source.range", fmt.Sprintf("runs from %d to %d", r.GetFrom(), r.GetTo()), "to must be at least from")
	} else if r.GetTo()-r.GetFrom() < 0 { // the length overflows an int64
		c.addError("source.range", "is too long", "at most 9223372036854775807 integers")
	}

	if s.GetRange() != nil && formats.Lookup(s.GetFormat()).HasColumns() {
		c.addError("source.format", "is "+EnumShortName(s.GetFormat()), "a range is always read as lines; leave it out")
	}
	if len(s.GetRecords()) > 0 && formats.Lookup(s.GetFormat()).IsBinary() {
		c.addError("source.format", "is "+EnumShortName(s.GetFormat()), "records are "+formats.Names(formats.IsText).JoinWithOr())
	}
}

func (c *specChecker) checkStage(at string, stage *pb.Stage) {
	switch p := stage.GetProcessor().(type) {
	case nil:
		c.addError(at, "has no processor", "one of sql, command, python, function and repeat")
	case *pb.Stage_Sql:
		c.checkNotBlank(at+".sql", p.Sql)
	case *pb.Stage_Command:
		c.checkNotBlank(at+".command", p.Command)
		c.checkCommandQuoting(at+".command", p.Command, stage.GetCommandOptions())
	case *pb.Stage_Function:
		c.checkNotBlank(at+".function", p.Function)
	case *pb.Stage_Python:
		if _, _, ok := ParsePythonReference(p.Python); !ok {
			c.addError(at+".python", "is "+quoteTruncated(p.Python), "give a file and a function, as in clean.py:parse")
		}
		c.checkPythonCallModes(at, stage)
	}

	c.checkStageResources(at, stage)
	if options := stage.GetCommandOptions(); options != nil {
		c.checkCommandOptions(at, options)
	}
}

// checkNotBlank rejects text that is only whitespace. Empty text is left to the check of the field's length.
func (c *specChecker) checkNotBlank(at, text string) {
	if text != "" && strings.TrimSpace(text) == "" {
		c.addError(at, "is blank", "give it a value")
	}
}

// checkCommandQuoting checks that a command can be split into words.
func (c *specChecker) checkCommandQuoting(at, line string, options *pb.CommandOptions) {
	if RunsInShell(options) || strings.TrimSpace(line) == "" {
		return
	}
	switch _, err := SplitCommand(line); {
	case errors.Is(err, errUnclosedQuote):
		c.addError(at, "has a quote that is never closed", "close it, or escape it with a backslash")
	case errors.Is(err, errTrailingBackslash):
		c.addError(at, "ends in a backslash", "remove it, or write two for a literal backslash")
	}
}

func (c *specChecker) checkCommandOptions(at string, options *pb.CommandOptions) {
	at += ".command_options"
	statuses := options.GetOkExit()
	for i, status := range statuses[:min(len(statuses), MaxOKExitStatuses)] { // a list that is too long is reported by the length check
		if status > MaxExitStatus {
			c.addError(fmt.Sprintf("%s.ok_exit[%d]", at, i), fmt.Sprintf("is %d", status),
				fmt.Sprintf("it must be from 0 to %d", MaxExitStatus))
		}
	}

	c.checkEnvNames(at, options.GetEnv())

	if f := options.GetInputFormat(); !formats.Lookup(f).IsPipeable {
		c.addError(at+".input_format", "is "+EnumShortName(f), formats.Names(formats.IsPipeable).JoinWithOr()+": a program reads a stream")
	}
	if f := options.GetOutputFormat(); !formats.Lookup(f).IsPipeable {
		c.addError(at+".output_format", "is "+EnumShortName(f),
			formats.Names(formats.IsPipeable).JoinWithOr()+": a program writes a stream")
	}
	if options.GetWarm() {
		c.checkWarmCommandFormats(at, options)
	}
}

// checkWarmCommandFormats checks the formats of a warm command, which keeps running between batches and exchanges them
// as Arrow.
func (c *specChecker) checkWarmCommandFormats(at string, options *pb.CommandOptions) {
	for _, f := range []struct {
		name   string
		format pb.Format
	}{{"input_format", options.GetInputFormat()}, {"output_format", options.GetOutputFormat()}} {
		if f.format != pb.Format_FORMAT_UNSPECIFIED && f.format != pb.Format_FORMAT_ARROW {
			c.addError(at+"."+f.name, "is "+EnumShortName(f.format), "a warm command always uses arrow; leave it out")
		}
	}
}

func (c *specChecker) checkSink(s *pb.Sink) {
	if f := s.GetFormat(); formats.Lookup(f).IsInputOnly && f != pb.Format_FORMAT_FILES {
		c.addError("sink.format", "is "+EnumShortName(f)+", which is only for input", formats.Names(formats.IsWritableAsFile).JoinWithOr())
	}
	if s.GetFiles() != nil && s.GetFiles().GetFolder() == "" {
		c.addError("sink.files", "can't be used without sink.files.folder", "name the folder that files go to")
	}
}

// batchSizeFields returns the mutually exclusive ways to set the batch size.
func batchSizeFields(b *pb.Batching) []fieldPresence {
	return []fieldPresence{
		{"batch.batches", b.GetBatches() > 0}, {"batch.records", b.GetRecords() > 0}, {"batch.bytes", b.GetBytes() > 0},
	}
}
