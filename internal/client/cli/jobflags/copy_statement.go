package jobflags

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
	"github.com/millrace/millrace/internal/engine/source"
)

// A query may name its output in DuckDB's syntax, as in COPY (FROM input) TO 'out/' (FORMAT parquet). DuckDB never runs
// that statement, because the job's sink writes the result. Instead, this file collects the statement's options in a
// copyTarget, and translates them to the same settings that --output and its flags would produce. An option without
// an equivalent is an error rather than being ignored.

// convertCopyToOutput rewrites a last stage of the form COPY (query) TO target. The target becomes the job's output,
// and the stage keeps only the query.
func convertCopyToOutput(job *Job) error {
	stages := job.Spec.GetStages()
	if len(stages) == 0 {
		return nil
	}
	last := stages[len(stages)-1]
	query, statement, err := sqlscript.CutCopy(last.GetSql(), job.Spec.GetParams())
	if statement == nil {
		return err
	}
	if slices.ContainsFunc(stages[:len(stages)-1], func(s *pb.Stage) bool { return sqlscript.HasCopy(s.GetSql()) }) {
		return errors.New(sqlscript.SingleOutputMessage)
	}

	sink := job.Spec.GetSink()
	choice := sink.GetFiles().GetIfExists()
	setsOnlyIfExists := choice != pb.IfExists_IF_EXISTS_UNSPECIFIED && proto.Equal(sink, &pb.Sink{Files: &pb.FileSink{IfExists: choice}})
	if setsOnlyIfExists {
		// Treat a flag such as --append as an option of the COPY statement. The combination must work, because the
		// error for a non-empty output folder recommends such flags.
		statement.Options = append(statement.Options, sqlscript.Constant{Name: jobspec.EnumShortName(choice), Text: "true"})
	} else if sink != nil {
		return errors.New("COPY and the output options both say how to write the result: remove --output and its flags (sink in a job file), or remove COPY")
	}

	// A parameter may be used only by the destination, which the planner never sees.
	editAndPruneParams(job.Spec, func() { last.Processor = &pb.Stage_Sql{Sql: query} })

	target := &copyTarget{path: statement.Path, format: source.FormatByExtension(statement.Path)}
	for _, option := range statement.Options {
		if err := target.setOption(option); err != nil {
			return fmt.Errorf("COPY: the option %s %w", strings.ToUpper(option.Name), err)
		}
	}
	if err := target.applyToJob(job); err != nil {
		return fmt.Errorf("COPY: %w", err)
	}
	return nil
}

// editAndPruneParams changes a job, and removes the parameters that are unused only after the change.
func editAndPruneParams(spec *pb.JobSpec, change func()) {
	before := catalog.UnusedParams(spec)
	change()
	for _, name := range catalog.UnusedParams(spec) {
		if !slices.Contains(before, name) {
			delete(spec.Params, name)
		}
	}
}

// copyTarget is the destination of a COPY, with its options.
type copyTarget struct {
	path                string
	format              pb.Format
	csvDialect          output.CSVDialect
	compression         string         // in lower case; empty for the default
	partFileCompression pb.Compression // the compression of the text files in a folder
	rowGroupSize        uint64
	partitionBy         []string
	perThreadOutput     bool
	overwrite           *bool

	appends, overwritesPartitions bool
}

var supportedCopyOptions = strings.Fields("format header delimiter compression row_group_size partition_by per_thread_output overwrite overwrite_partitions append")

// defaultOnlyCopyOptions maps the options that have only one supported value to that value.
var defaultOnlyCopyOptions = map[string]string{"quote": `"`, "escape": `"`, "null": "", "nullstr": "", "array": "false", "write_partition_columns": "false"}

// isCopyOutputFormat reports whether a COPY statement can write the given format.
func isCopyOutputFormat(r *formats.Descriptor) bool {
	return formats.WritesColumns(r) || formats.IsLakehouseTable(r)
}

// setOption applies one option of the COPY statement. The caller puts the words "the option NAME" before the text of
// the error.
func (c *copyTarget) setOption(v sqlscript.Constant) (err error) {
	var yes bool
	switch v.Name {
	case "format":
		n, known := jobspec.ParseEnum(c.format.Descriptor(), strings.ToLower(v.Text))
		c.format = pb.Format(n)
		if !known || !isCopyOutputFormat(formats.Lookup(c.format)) {
			return fmt.Errorf("is %q: write %s", v.Text, formats.Names(isCopyOutputFormat).JoinWithOr())
		}
	case "header":
		yes, err = v.AsBool()
		c.csvDialect.NoHeader = !yes
	case "delimiter", "delim", "sep", "separator":
		text := strings.Replace(v.Text, `\t`, "\t", 1)
		if len(text) != 1 || !strings.Contains(allowedCSVDelimiters, text) {
			return fmt.Errorf("is %q: write one of the characters %q", v.Text, allowedCSVDelimiters)
		}
		c.csvDialect.Delimiter = text[0]
	case "compression", "codec":
		c.compression = strings.NewReplacer("uncompressed", "none", "auto", "").Replace(strings.ToLower(v.Text))
	case "row_group_size":
		c.rowGroupSize, err = strconv.ParseUint(strings.ReplaceAll(v.Text, "_", ""), 10, 31)
		if err != nil || c.rowGroupSize == 0 {
			return fmt.Errorf("is %q: write a number of rows", v.Text)
		}
	case "partition_by":
		c.partitionBy = v.AsStrings()
	case "per_thread_output":
		c.perThreadOutput, err = v.AsBool()
	case "overwrite":
		yes, err = v.AsBool()
		c.overwrite = &yes
	case "append":
		c.appends, err = v.AsBool()
	case "overwrite_partitions":
		c.overwritesPartitions, err = v.AsBool()
	case "overwrite_or_ignore":
		return errors.New("is not supported: write OVERWRITE to replace all files, OVERWRITE_PARTITIONS to replace the partitions that are written, or APPEND")
	default:
		return checkDefaultOnlyOption(v)
	}
	return err
}

// checkDefaultOnlyOption refuses an option that setOption doesn't know, unless it merely spells out a default.
func checkDefaultOnlyOption(v sqlscript.Constant) error {
	defaultValue, isKnown := defaultOnlyCopyOptions[v.Name]
	switch {
	case !isKnown:
		return errors.New("is not supported: the options are " + strings.Join(supportedCopyOptions, ", "))
	case strings.EqualFold(v.Text, defaultValue):
		return nil
	case v.Name == "array":
		return errors.New("is not supported: JSON is written with one object per line; for an array, pipe --output-format json through jq -s")
	default:
		return fmt.Errorf("is supported only with its default, %q: leave it out", defaultValue)
	}
}

// allowedCSVDelimiters are the allowed CSV delimiters. None of them occurs in numbers or times, which the CSV writer
// never quotes.
const allowedCSVDelimiters = ",;|\t#~^*!$%&=@/\x01\x1f"

// applyToJob sets a job's output. As in DuckDB, the default format is CSV, and a single file is replaced.
func (c *copyTarget) applyToJob(job *Job) error {
	sink := &pb.Sink{Format: c.format}
	if !formats.Lookup(c.format).HasColumns() {
		sink.Format = pb.Format_FORMAT_CSV
	}
	if c.csvDialect.Delimiter != 0 && sink.Format != pb.Format_FORMAT_CSV {
		return errors.New("DELIMITER is for CSV, and the format is " + jobspec.EnumShortName(sink.Format))
	}
	if err := c.configureCompression(sink); err != nil {
		return err
	}

	job.Spec.Sink = sink
	job.Format = jobspec.EnumShortName(sink.Format)
	if sink.Format == pb.Format_FORMAT_CSV {
		job.CSV = c.csvDialect
	}

	switch {
	case c.isFolder() && (job.CSV.NoHeader || cmp.Or(job.CSV.Delimiter, ',') != ','):
		return errors.New("the CSV files in a new folder always have a header and commas, and files that are added later use the dialect of the existing ones: remove HEADER and DELIMITER, or write one file")
	case c.isFolder():
		emptiesFolder := c.overwrite != nil && *c.overwrite
		// Refuse to empty the folder, because the same statement would delete no files in DuckDB.
		if emptiesFolder && !c.optionsRequireFolder() {
			return fmt.Errorf("OVERWRITE would remove all files in the folder %s: add PER_THREAD_OUTPUT if you mean that, or name a file", c.path)
		}

		sink.Files = &pb.FileSink{Folder: c.path, PartitionBy: c.partitionBy, Compression: c.partFileCompression}
		// Unless the statement names a format, new files use the format of the folder's existing files.
		if adds := c.appends || c.overwritesPartitions; adds && c.format == pb.Format_FORMAT_UNSPECIFIED {
			sink.Files.DefaultFormat = sink.Format
			sink.Format = c.format
			job.Format = ""
		}

		for choice, isSet := range map[pb.IfExists]bool{
			pb.IfExists_IF_EXISTS_OVERWRITE:            emptiesFolder,
			pb.IfExists_IF_EXISTS_APPEND:               c.appends,
			pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS: c.overwritesPartitions,
		} {
			if isSet && sink.Files.IfExists != pb.IfExists_IF_EXISTS_UNSPECIFIED {
				return errors.New("keep one of OVERWRITE, OVERWRITE_PARTITIONS and APPEND")
			} else if isSet {
				sink.Files.IfExists = choice
			}
		}
	case c.appends || c.overwritesPartitions:
		return errors.New("APPEND and OVERWRITE_PARTITIONS add files to a folder: name one, as in TO 'out/'")
	case job.Spec.GetFollow() != nil:
		return errors.New("a stream adds a file at each checkpoint, so it can't write just one: write to a folder, as in TO 'out/'")
	case c.path != "/dev/stdout":
		job.OutputFile = c.path
		job.Overwrite = c.overwrite == nil || *c.overwrite
	}
	return nil
}

// optionsRequireFolder reports whether the COPY statement has an option, such as PARTITION_BY, that makes it write a
// folder instead of a single file.
func (c *copyTarget) optionsRequireFolder() bool {
	return c.perThreadOutput || len(c.partitionBy) > 0 || formats.IsLakehouseTable(formats.Lookup(c.format))
}

func (c *copyTarget) isFolder() bool {
	return c.optionsRequireFolder() || hasFolderSyntax(c.path) || strings.HasPrefix(filepath.Base(c.path), "*.")
}

// configureCompression sets the compression options of a Parquet sink. For a single file in any other format, the
// file's name determines the compression.
func (c *copyTarget) configureCompression(sink *pb.Sink) error {
	if sink.GetFormat() == pb.Format_FORMAT_PARQUET {
		codecs := pb.ParquetCodec(0).Descriptor()
		n, known := jobspec.ParseEnum(codecs, c.compression)
		if !known && c.compression != "" {
			return fmt.Errorf("COMPRESSION is %q: write one of %s", c.compression, strings.Join(jobspec.EnumShortNames(codecs), ", "))
		}
		sink.Parquet = &pb.ParquetOptions{Compression: pb.ParquetCodec(n), RowGroupSize: uint32(c.rowGroupSize)}
		return nil
	}

	named, _ := jobspec.CutCompressionSuffix(c.path)
	switch {
	case c.rowGroupSize > 0:
		return errors.New("ROW_GROUP_SIZE is for Parquet, and the format is " + jobspec.EnumShortName(sink.GetFormat()))
	case c.isFolder() && c.compression != "":
		n, known := jobspec.ParseEnum(named.Descriptor(), c.compression)
		c.partFileCompression = pb.Compression(n)
		if !known {
			return fmt.Errorf("COMPRESSION is %q: write gzip, zstd or none", c.compression)
		}
	case !slices.Contains([]string{"", cmp.Or(jobspec.EnumShortName(named), "none")}, c.compression):
		return fmt.Errorf("COMPRESSION is %s, but only a single file's name sets the compression of text: end it with .gz for gzip, or with .zst for zstd", c.compression)
	}
	return nil
}
