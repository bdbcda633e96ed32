// Package jobflags turns a command line into a job. It decides which flag sets which field of the
// JobSpec, how flags and arguments override a job file, and how errors name those flags. It doesn't
// run the job or write its result.
package jobflags

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/sqlsecret"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
)

// Job is the job that a command line describes.
type Job struct {
	// Spec is the job's specification, already validated by jobspec.Check.
	Spec *pb.JobSpec
	// Queries are the queries from the command line. They don't include the queries of a job file.
	Queries Queries
	// Files holds the path of the job file, or the paths of the query files.
	Files []string
	// OutputFile is the path of a single output file, as in -o out.parquet. The client writes this file.
	// The path is empty if the result goes to a folder or to standard output.
	OutputFile string
	// Overwrite allows the client to replace OutputFile.
	Overwrite bool
	// IfChanged is the value of --if-changed, "keep" or "restart", if that flag tells a local run how to continue
	// an unfinished job. Otherwise it is empty.
	IfChanged string
	// Format and CSV are the output's format and dialect, if a COPY statement names the output.
	Format string
	CSV    output.Dialect
	// LocalTimeZone means that the user gave no time zone, so the job uses this machine's time zone.
	LocalTimeZone bool
	// Warning describes a likely mistake in the command line, or is empty.
	Warning string
}

// Parse builds the job from the parsed flags and the command's arguments. Unless a flag such as --sql or --command
// says what to do, the first argument is a query, a query file or a job file. The other arguments are the input
// paths. Any error means that the user's command is wrong. If the job fails validation, the error is a
// jobspec.Faults.
func (f *Flags) Parse(args []string) (*Job, error) {
	if len(f.steps) > 0 && f.anyGiven("mapper", "reducer") {
		return nil, errors.New("--mapper and --reducer can't be chained with --sql, --command, --python or --function: write a job file, with exchange: sort for the reducer")
	}
	lists, args, err := takeLists(args)
	if err != nil {
		return nil, err
	}
	queries, args, err := f.takeQueries(args)
	if err != nil {
		return nil, err
	}
	spec := &pb.JobSpec{}
	files := queries.files()
	if !f.anyGiven(processorFlags...) && len(args) > 0 && IsJobFile(args[0]) {
		if spec, err = readJob(args[0]); err != nil {
			return nil, err
		}
		f.fromFile = true
		files = args[:1]
		args = args[1:]
	}
	if len(args) > 0 && len(lists) > 0 {
		return nil, fmt.Errorf("%q comes before :::, but a job has either files or lists: put the whole command in quotes, as in --command 'gzip {}' ::: a b", args[0])
	}
	if len(args)+len(lists) > 0 {
		// The arguments replace the job file's input. The file's format options still apply.
		s := ensureSource(spec)
		s.Files = withRanges(args)
		s.Stdin = false
		s.Records = nil
		s.Range = nil
		s.Lists = lists
		if err := f.takeInput(s); err != nil {
			return nil, err
		}
	}
	return f.finish(&Job{Spec: spec, Queries: queries, Files: files, Warning: f.jobFileAsInput(args)})
}

// ParseInput builds the job that reads all records of the given paths. The flags come from AddInput.
func (f *Flags) ParseInput(paths []string) (*Job, error) {
	for _, path := range paths {
		if kind := endpoint.OfURL(path); kind != nil && kind.Endless {
			// Don't quote the URL, which is unchecked and may hold a password.
			return nil, errors.New("this command reads only files: to look at a topic, use millrace run --until now 'FROM input LIMIT 10' kafka://BROKER/TOPIC")
		}
	}
	return f.finish(&Job{Spec: queryOver(withRanges(paths), "FROM input")})
}

// finish applies the flags to a job, and validates the job. It also fills in information that only the client has,
// such as the local time zone and the source code of Python functions.
func (f *Flags) finish(job *Job) (*Job, error) {
	spec := job.Spec
	if err := f.checkIfExists(); err != nil {
		return nil, err
	}
	f.apply(spec)
	if err := cmp.Or(f.settleFollow(spec), f.checkBatchSize(spec)); err != nil {
		return nil, err
	}
	if jobspec.LacksInput(spec) && stdinHasData() {
		f.takeStdin(spec)
	}
	job.Warning = cmp.Or(job.Warning, f.ownLimitWarning(spec))
	if err := listToLines(spec); err != nil {
		return nil, err
	}
	if err := takeCopy(job); err != nil {
		return nil, err
	}
	if err := f.resolveOutput(job); err != nil {
		return nil, err
	}
	// Set this format now, because the validation of --output-name depends on it.
	if f.OutputFormat != nil && *f.OutputFormat == "files" {
		output.SetJobFormat(spec, pb.Format_FORMAT_FILES)
	}
	f.takeIfChanged(job)
	if err := f.checkComplete(spec); err != nil {
		return nil, err
	}
	if err := embedModules(spec); err != nil {
		return nil, err
	}
	if err := embedRequirements(spec); err != nil {
		return nil, err
	}
	job.LocalTimeZone = spec.GetTimeZone() == ""
	if job.LocalTimeZone {
		spec.TimeZone = LocalTimeZone()
	}
	faults := slices.Concat(jobspec.Check(spec), sqlsecret.Check(spec), checkTimeZone(spec.GetTimeZone()), jobspec.CheckOperators("stages", spec.GetStages()))
	if len(faults) == 0 { // these faults quote the query, which must have no secret
		faults = catalog.CheckParams(spec)
	}
	if len(faults) > 0 {
		return nil, f.translate(job.Queries.placed(faults))
	}
	return job, nil
}

// takeStdin makes standard input the input of a job that names none, if the job plainly takes it line by line. As in
// GNU parallel, a command with a placeholder such as {} then runs for each line.
func (f *Flags) takeStdin(spec *pb.JobSpec) {
	var command string
	if len(f.steps) > 0 {
		command = spec.GetStages()[0].GetCommand()
	}
	usesFirstColumn := make(placeholder.Names, 1).Uses(command, 0) // as {1}; a name in braces may be the program's own syntax
	hasPlaceholder := (len(placeholder.In(command)) > 0 || usesFirstColumn) && !advice.HasOwnBraces(command)
	if hasPlaceholder {
		setField(spec.GetStages()[0].ProtoReflect(), "command_options.each_line", true)
	}
	if hasPlaceholder || f.anyGiven("each-line", "python", "function") {
		ensureSource(spec).Stdin = true
	}
}

// stdinHasData reports whether standard input is a pipe or a file, and not a terminal.
func stdinHasData() bool {
	info, err := os.Stdin.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice == 0
}

// jobFileAsInput returns a warning if the job's only input file is itself a valid job file. For example,
// `run job.yaml --sql …` reads job.yaml as data, but the user probably wanted to replace its query.
func (f *Flags) jobFileAsInput(inputs []string) string {
	if f.fromFile || len(inputs) != 1 || !IsJobFile(inputs[0]) {
		return ""
	}
	// Skip large files, which are probably data. On a long line of JSON, the YAML parser can take
	// minutes to report a syntax error.
	const usualJobBytes = 8 << 10
	if info, err := os.Stat(inputs[0]); err != nil || !info.Mode().IsRegular() || info.Size() > usualJobBytes {
		return ""
	}
	if _, err := readJob(inputs[0]); err != nil {
		return ""
	}
	return "the job file " + inputs[0] + " is read as input: to run it as a job, remove the query, --command, --python or --function"
}

// checkComplete checks that the job has stages and an input. Its error tells the user what to add.
func (f *Flags) checkComplete(spec *pb.JobSpec) error {
	switch {
	case len(spec.GetStages()) == 0:
		other := "to look at files, use millrace describe"
		if stdinHasData() && !jobspec.HasInput(spec) {
			other = `for a query on standard input, write ` + f.cmd.CommandPath() + ` "$(cat)"`
		}
		return fmt.Errorf("nothing to do: give a query, a .sql file or a job file as the first argument, "+
			"or one of --sql, --command, --python and --function; %s\nSee: %s --help", other, f.cmd.CommandPath())
	case f.anyGiven("format") && readsNoFile(context.Background(), spec):
		return errors.New("--format is for the input, but the query reads no file: for the result's format, use --output-format")
	case !jobspec.LacksInput(spec):
		return checkQueryInputs(context.Background(), spec)
	case spec.GetFollow() != nil && spec.GetStages()[0].GetSql() != "":
		return errors.New("no input to follow: write FROM input, and name files, a kafka:// URL or - for standard input after the query; " +
			"files that a query names are lookup tables, and two streams can't be joined; " + location.JoinOfTopics)
	case stdinHasData() && spec.GetStages()[0].GetCommand() != "":
		return errors.New("no input: add - to pass standard input to the program, or --each-line to run it for each line; or name files, folders or patterns")
	case stdinHasData():
		return errors.New("no input: add - to read standard input, or name files, folders or patterns")
	}
	return errors.New("no input: name files, folders or patterns, or - for standard input")
}

// IsJobFile reports whether path has the extension of a job file.
func IsJobFile(path string) bool {
	return slices.Contains([]string{".yaml", ".yml", ".json"}, strings.ToLower(location.Ext(path)))
}

// readJob reads a job file, and parses and validates it with jobspec.ParseJob. The path "-" means standard input.
func readJob(path string, more ...func(*pb.JobSpec) jobspec.Faults) (*pb.JobSpec, error) {
	data, err := readFile(path, jobspec.MaxJobFileBytes)
	if err != nil {
		return nil, fmt.Errorf("job file: %w", err)
	}
	if path == "-" {
		path = "stdin"
	}
	return jobspec.ParseJob(data, path, more...)
}
