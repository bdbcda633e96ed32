package jobflags

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/source"
)

// The flag --output always stores its value in sink.files.folder, and resolveOutput then decides what the value means:
//
//   - A connector's URL, such as kafka://host/topic, moves to that connector's fields of the sink.
//   - A folder (out/) or a pattern (out/*.csv.gz) stays in sink.files, and the workers write the files.
//   - A single file (out.csv) or standard output (-) is removed from the sink, because the client writes it.

// StdoutPath is the value of --output that means standard output.
const StdoutPath = "-"

// hasFolderSyntax reports whether a path ends with a slash, or is a whole bucket.
func hasFolderSyntax(path string) bool {
	return strings.HasSuffix(path, "/") || location.IsURL(path) && location.Parse(path).Key == ""
}

// isSingleFileOutput reports whether a value of --output names a file and not a folder.
func isSingleFileOutput(path string) bool {
	if hasFolderSyntax(path) || location.IsCatalogTable(path) {
		return false
	}
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		return false
	}
	if path == os.DevNull {
		return true
	}

	_, uncompressed := jobspec.CutCompressionSuffix(path)
	return uncompressed != path || source.FormatByExtension(path) != pb.Format_FORMAT_UNSPECIFIED || source.UnwritableExtension(path) != ""
}

// isFolderOutput reports whether a value of --output is a folder, or a pattern such as out/*.csv for the files in a
// folder.
func isFolderOutput(path string) bool {
	return strings.Contains(location.Base(path), "*") || path != StdoutPath && !isSingleFileOutput(path)
}

// ifExistsPath is the field that --overwrite, --append and similar flags set.
const ifExistsPath = "sink.files.if_exists"

// addIfExistsFlag adds a boolean flag that chooses what happens to an existing output. Setting the flag to false undoes
// the same choice in a job file.
func (f *Flags) addIfExistsFlag(name string, choice pb.IfExists, usage string) {
	f.addBoolFlag(name, ifExistsPath, usage).apply = func(spec *pb.JobSpec, on any) {
		if on.(bool) {
			setField(spec.ProtoReflect(), ifExistsPath, choice.Number())
		} else if jobspec.SinkIfExists(spec.GetSink()) == choice {
			setField(spec.ProtoReflect(), ifExistsPath, nil)
		}
	}
}

// checkIfExistsConflict returns an error if the user gave two conflicting flags, such as --append and --overwrite.
func (f *Flags) checkIfExistsConflict() error {
	var chosen []string
	for _, flag := range f.definitions {
		if on, _ := flag.lastValue().(bool); on && flag.fieldPath == ifExistsPath {
			chosen = append(chosen, "--"+flag.name)
		}
	}
	if len(chosen) > 1 {
		return fmt.Errorf("%s are given: keep one", strings.Join(chosen, " and "))
	}
	return nil
}

// resolveOutput interprets the job's output, and refuses flags that don't suit it. The first case that matches applies.
func (f *Flags) resolveOutput(job *Job) error {
	spec := job.Spec
	files := job.Spec.GetSink().GetFiles()
	overwrites := f.isAnyFlagSet("overwrite") && files.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE
	kind := connectorspec.KindForOutputURL(files.GetFolder(), spec.GetFollow() != nil)

	switch path := files.GetFolder(); {
	case overwrites && isIncrementalOrStream(spec) && isMessageSink(kind, spec.GetSink()):
		return errors.New("--overwrite can't take back the messages of a topic or a webhook: leave it out; a new --key sends all input again")
	case kind != nil, path == "" && connectorspec.SupportsIfExists(spec.GetSink()):
		return resolveConnectorOutput(kind, spec.GetSink())
	case overwrites && isIncrementalOrStream(spec) && isStdoutSink(spec.GetSink()):
		spec.Sink.Files = nil
		spec.StartOver = true

	// These paths would create a folder, although the user probably means a file or a format.
	case slices.Contains(unwritableDocExtensions, strings.ToLower(location.Ext(path))) && f.isImplicitOutputFolder(path):
		return fmt.Errorf("can't write %s files: name a file such as out.csv, or redirect standard output; for a folder, write %s/", location.Ext(path), path)
	case slices.Contains(outputFormatNames, path) && f.isImplicitOutputFolder(path):
		return fmt.Errorf("-o names the output, so -o %s would make a folder with that name: choose the format with --output-format, "+
			"or name a file (-o out.parquet) or a folder (-o %[1]s/)", path)
	case !f.isAnyFlagSet("output"), isFolderOutput(path):
		return f.resolveOutputFolder(spec.GetSink())

	// From here on, the output is a single file or standard output.
	case f.isAnyFlagSet("output-name"):
		return errors.New("--output-name writes many files, so --output must be a folder, such as out/")
	case f.isAnyFlagSet("skip-existing"):
		return errors.New("--skip-existing needs --output-name and a folder, as in -o out/ --output-name '{stem}.txt'")
	case len(files.GetPartitionBy()) > 0:
		return errors.New("--partition-by writes many files, so --output must be a folder, such as out/")
	case f.isAnyFlagSet("append", "overwrite-partitions"):
		return errors.New("--append and --overwrite-partitions add files to a folder, so --output must be one, such as out/")
	case path == StdoutPath && overwrites:
		return errors.New("--overwrite can't replace standard output: leave it out, or give --output a file")
	case path == StdoutPath:
		spec.Sink = &pb.Sink{Format: spec.GetSink().GetFormat(), Parquet: spec.GetSink().GetParquet()}
	case spec.GetFollow() != nil:
		return fmt.Errorf("a stream adds a file at each checkpoint, so it can't write just the file %s: use a folder (-o out/), or redirect standard output", path)
	default:
		job.OutputFile = path
		job.Overwrite = overwrites
		spec.StartOver = spec.GetStartOver() || overwrites && spec.GetIncremental()
		spec.Sink = &pb.Sink{Parquet: spec.GetSink().GetParquet()}
		if spec.Sink.Parquet == nil || areOptionsImpliedByPath(spec.Sink.Parquet, path) {
			spec.Sink = nil
		}
	}
	return nil
}

// outputFormatNames are the values with which -o chooses a format in tools such as kubectl.
var outputFormatNames = strings.Fields("json jsonl ndjson csv tsv parquet arrow table yaml markdown")

// unwritableDocExtensions are the extensions of text documents that no output format produces. Unlike those of
// source.UnwritableExtension, they are allowed in --output-name, where a query may write such files as lines.
var unwritableDocExtensions = strings.Fields(".md .markdown .htm .rst .tex .toml .sql")

// isImplicitOutputFolder reports whether --output is a new path, and no slash or flag shows that the user means a
// folder.
func (f *Flags) isImplicitOutputFolder(path string) bool {
	if !f.isAnyFlagSet("output") || hasFolderSyntax(path) || location.IsURL(path) {
		return false
	}

	info, err := os.Stat(path)
	isFolder := err == nil && info.IsDir() || strings.Contains(path, "*")
	choosesFormat := f.OutputFormat != nil && *f.OutputFormat != "" && slices.Contains(outputFormatNames, path)
	return !isFolder && !choosesFormat && !f.isAnyFlagSet("output-name", "partition-by", "single", "append", "overwrite-partitions")
}

// isStdoutSink reports whether a sink from the flags stands for standard output. Such a sink has no options other
// than if_exists, as set by --overwrite.
func isStdoutSink(to *pb.Sink) bool {
	files := to.GetFiles()
	isPlain := proto.Equal(files, &pb.FileSink{Folder: files.GetFolder(), IfExists: files.GetIfExists()})
	return isPlain && cmp.Or(files.GetFolder(), StdoutPath) == StdoutPath
}

// areOptionsImpliedByPath reports whether the given options are redundant. They are redundant if they only set the
// compression that the file's name already implies, as in out.csv.gz.
func areOptionsImpliedByPath(o *pb.ParquetOptions, path string) bool {
	named, plain := jobspec.CutCompressionSuffix(path)
	return plain != path && o.GetRowGroupSize() == 0 && jobspec.EnumShortName(named) == jobspec.EnumShortName(o.GetCompression())
}

// resolveOutputFolder interprets an output folder. It splits a pattern such as out/*.csv.gz into the folder and the
// extension, and treats a folder such as orders.delta as a Delta table. It also stores --compression in the field
// that applies to all formats, because the format may be chosen later from the folder's existing files.
func (f *Flags) resolveOutputFolder(sink *pb.Sink) error {
	files := sink.GetFiles()
	if name := location.Base(files.GetFolder()); strings.Contains(name, "*") && !hasFolderSyntax(files.GetFolder()) {
		if name[0] != '*' || !jobspec.IsValidFileExtension(name[1:]) {
			return fmt.Errorf("the output %s can have a * only before an extension, as in 'out/*.csv.gz': for other names, use --output-name", files.GetFolder())
		}
		files.Folder = location.Dir(files.GetFolder())
		files.Extension = name[1:]
	}

	isNamedDelta := strings.HasSuffix(location.Clean(files.GetFolder()), ".delta") && files.GetExtension() == "" && files.GetName() == ""
	if isNamedDelta && sink.GetFormat() == pb.Format_FORMAT_UNSPECIFIED && !location.IsCatalogTable(files.GetFolder()) {
		sink.Format = pb.Format_FORMAT_DELTA
	}

	// The files of a folder are numbered unless --output-name names them, in which case the name sets the compression.
	number, suitsText := jobspec.ParseEnum(pb.Compression(0).Descriptor(), jobspec.EnumShortName(sink.GetParquet().GetCompression()))
	isNumbered := files != nil && files.GetName() == ""
	if isNumbered && f.isAnyFlagSet("compression") && suitsText {
		files.Compression = pb.Compression(number)
		sink.Parquet.Compression = pb.ParquetCodec_PARQUET_CODEC_UNSPECIFIED
		if proto.Size(sink.GetParquet()) == 0 {
			sink.Parquet = nil
		}
	}
	return nil
}

// resolveConnectorOutput handles an output that a connector writes. The flags --output, --append and --overwrite have
// set fields of sink.files, so it moves their values to the connector's own fields or to sink.url. The kind is nil if a
// job file has named the output.
func resolveConnectorOutput(kind *connectorspec.Kind, sink *pb.Sink) error {
	files := sink.GetFiles()
	switch {
	case files == nil:
		return nil
	case kind != nil && kind.ConvertURLToSink != nil:
		return kind.ConvertURLToSink(sink)
	case kind != nil:
		sink.Url = &pb.UrlSink{Url: files.GetFolder()}
	}

	if !proto.Equal(files, &pb.FileSink{Folder: files.GetFolder(), IfExists: files.GetIfExists()}) {
		return errors.New("this kind of output has no files: leave out --single, --output-name and --partition-by")
	}
	sink.Files = nil
	connectorspec.SetIfExists(sink, files.GetIfExists())
	return nil
}

// isMessageSink reports whether a sink from the flags sends messages. The kind is that of --output, and may be nil.
func isMessageSink(kind *connectorspec.Kind, sink *pb.Sink) bool {
	if kind == nil {
		return jobspec.SendsMessages(sink)
	}
	plain := &pb.Sink{Files: &pb.FileSink{Folder: sink.GetFiles().GetFolder()}}
	return resolveConnectorOutput(kind, plain) == nil && jobspec.SendsMessages(plain)
}
