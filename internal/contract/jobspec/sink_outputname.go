package jobspec

import (
	"cmp"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/placeholder"
)

// PathPattern is the default name pattern when each record becomes a file. It takes the file's name from the
// record's "path" column.
const PathPattern = "{dir}/{name}"

// HasFilePerRecord reports whether each record of the result becomes a file.
func HasFilePerRecord(spec *pb.JobSpec) bool {
	return spec.GetSink().GetFormat() == pb.Format_FORMAT_FILES
}

// NamePattern returns the pattern that names a job's output files; "" if they are numbered.
func NamePattern(spec *pb.JobSpec) string {
	if HasFilePerRecord(spec) {
		return cmp.Or(spec.GetSink().GetFiles().GetName(), PathPattern)
	}
	return ItemPattern(spec)
}

// ItemPattern returns the name pattern of a job that writes one output file per item, where an item is an input
// file or an invocation of a program. For other jobs it returns "".
func ItemPattern(spec *pb.JobSpec) string {
	if HasFilePerRecord(spec) {
		return ""
	}
	return spec.GetSink().GetFiles().GetName()
}

// NamingStage returns the stage that produces one output file per invocation of its program. This is the last stage whose
// program runs once per record. It returns nil if the job names its output files after its input files, or doesn't
// name them at all.
func NamingStage(spec *pb.JobSpec) *pb.Stage {
	if ItemPattern(spec) == "" {
		return nil
	}
	for _, s := range slices.Backward(spec.GetStages()) {
		getsFiles := readsSource(spec, s) && spec.GetSource().GetFormat() == pb.Format_FORMAT_FILES
		if InvocationsOf(spec, s) == InvocationsPerRecord && !getsFiles {
			return s
		}
	}
	return nil
}

// NumbersNamedInvocations reports whether the placeholder {#} occurs in the NamingStage's command or in its outputs'
// names.
func NumbersNamedInvocations(spec *pb.JobSpec) bool {
	return hasNumber(spec.GetSink().GetFiles().GetName()) || hasNumber(NamingStage(spec).GetCommand())
}

func hasNumber(text string) bool { return slices.Contains(placeholder.In(text), "{#}") }

// HasFilePerInput reports whether each of a job's input files gets an output file.
func HasFilePerInput(spec *pb.JobSpec) bool {
	return ItemPattern(spec) != "" && NamingStage(spec) == nil
}

// SkipsExisting reports whether a job skips each input file or invocation whose output file already exists.
func SkipsExisting(spec *pb.JobSpec) bool {
	return IfExistsOf(spec.GetSink()) == pb.IfExists_IF_EXISTS_SKIP_EXISTING
}

// PublishesOutputs reports whether a job makes only the named outputs that are missing, and puts each in place as soon
// as it is written. An incremental job does that if its planner can name the outputs from the source alone.
func PublishesOutputs(spec *pb.JobSpec) bool {
	namesSource := HasFilePerInput(spec) || NamingStage(spec) != nil && readsSource(spec, NamingStage(spec))
	return SkipsExisting(spec) || spec.GetIncremental() && namesSource && !StartsOver(spec)
}

// CompressionOf returns the compression that a file's extension indicates, and the name
// without that extension.
func CompressionOf(name string) (pb.Compression, string) {
	ext := path.Ext(name)
	rest := strings.TrimSuffix(name, ext)
	switch strings.ToLower(ext) {
	case ".gz", ".gzip":
		return pb.Compression_COMPRESSION_GZIP, rest
	case ".zst", ".zstd":
		return pb.Compression_COMPRESSION_ZSTD, rest
	case ".bz2":
		return pb.Compression_COMPRESSION_BZIP2, rest
	case ".xz":
		return pb.Compression_COMPRESSION_XZ, rest
	}
	return pb.Compression_COMPRESSION_UNSPECIFIED, name
}

// outputName checks the pattern in sink.files.name. Column names in the pattern are checked later, by the planner.
func (c *checker) outputName(spec *pb.JobSpec, name string) {
	if HasFilePerInput(spec) {
		c.addMistake("sink.files.name", placeholder.Items{Files: true}.CheckName(name))
		if runsAgain := SkipsExisting(spec) || spec.GetIncremental(); runsAgain && hasNumber(name) {
			c.add("sink.files.name", "has {#}, but a file's number changes when others are added", "name the output after its file, as in {dir}/{stem}.txt")
		}
	}
	isOfLaterStep := NamingStage(spec) != nil && !readsSource(spec, NamingStage(spec))
	if isOfLaterStep && SkipsExisting(spec) && hasNumber(name) {
		c.add("sink.files.name", "has {#}, but an item's number changes when an earlier step gives more records", "name the output after its item, as in {}.txt")
	}
	sample := placeholder.Names(nil).OutputName(name, placeholder.Values{Whole: []string{"dir/name.ext"}, Out: "out"})
	if !filepath.IsLocal(sample) || sample == "." || strings.HasSuffix(name, "/") || strings.ContainsRune(name, 0) {
		c.add("sink.files.name", "is "+quoted(name), "the name of a file below the output folder, such as {dir}/{stem}.txt")
	}
}

// namedOutputs checks the options for naming output files. With sink.files.name, each output file must come from
// exactly one input file or one invocation of a program.
func (c *checker) namedOutputs(spec *pb.JobSpec) {
	files := spec.GetSink().GetFiles()
	source := spec.GetSource()
	batch := spec.GetBatch()
	c.fileTypes(files)
	if HasFilePerRecord(spec) {
		c.recordFiles(spec)
	}
	if ItemPattern(spec) == "" {
		return
	}
	c.outputName(spec, files.GetName())
	if hasFiles := siteOf(spec).readsFiles() && !slices.Contains(source.GetFiles(), "-"); HasFilePerInput(spec) && !hasFiles {
		c.add("sink.files.name", "names files after their inputs, but the input is not a file", "name input files, or run a program with --each-line")
	}
	for _, other := range append(batchSizeFields(batch), presence{"batch.files", batch.GetFiles() > 1}, presence{"sink.files.single", files.GetSingle()}) {
		c.exclusive("keep one, because each named output file comes from exactly one item", other, presence{"sink.files.name", true})
	}
}

// recordFiles checks a job whose output format is "files".
func (c *checker) recordFiles(spec *pb.JobSpec) {
	files := spec.GetSink().GetFiles()
	if files == nil {
		c.add("sink.format", "is files, which needs a folder", "name one, such as out/")
	}
	c.outputName(spec, NamePattern(spec))
	if hasNumber(files.GetName()) {
		c.add("sink.files.name", "has {#}, but records have no numbers", "name the files after a column, as in {id}.png")
	}
	if SkipsExisting(spec) {
		c.add("sink.files.if_exists", "can't skip the files of records, whose names come last", "use --incremental")
	}
	for _, option := range []presence{
		{"follow", spec.GetFollow() != nil}, {"sink.parquet", spec.GetSink().GetParquet() != nil},
		{"sink.files.single", files.GetSingle()}, {"sink.files.partition_by", len(files.GetPartitionBy()) > 0},
		{"sink.files.extension", files.GetExtension() != ""}, {"sink.files.compression", files.GetCompression() != 0},
	} {
		if option.set {
			c.add(option.field, "can't be used with sink.format files", "leave it out; a name such as {label}/{stem}.png sets folders and extensions")
		}
	}
}

// PiecesExtension is the sink.extension by which a client asks for a result in pieces of a Parquet file.
const PiecesExtension = ".parquet"

// WantsPieces reports whether workers encode the row groups of a Parquet file that the client joins.
func WantsPieces(to *pb.Sink) bool {
	return to.GetExtension() == PiecesExtension && to.GetFormat() == pb.Format_FORMAT_ARROW
}

// RecordsExtension is the sink.extension by which the client of an incremental job says that it encodes Arrow records
// as one file that can't be appended to.
const RecordsExtension = ".arrow"

// SavesBinaryFile reports whether the client of an incremental job saves the result in a file to which later runs
// can't add rows.
func SavesBinaryFile(to *pb.Sink) bool {
	return WantsPieces(to) || to.GetExtension() == RecordsExtension
}

// NotParquet is the error of a job that has options for Parquet, but writes another format.
const NotParquet = "--compression and --row-group-size are for Parquet output (-o out.parquet, or --output-format parquet). " +
	"To compress text, use a name such as -o out.csv.gz or -o 'out/*.csv.zst'. The input's compression is detected, or set with --input-compression"

// CompressionSuffix returns the file extension for a compression. It returns "" for no compression, and for a
// compression that Millrace can't write.
func CompressionSuffix(c pb.Compression) string {
	return map[pb.Compression]string{pb.Compression_COMPRESSION_GZIP: ".gz", pb.Compression_COMPRESSION_ZSTD: ".zst"}[c]
}

// IsExtension reports whether a string, such as ".csv.gz", is a valid extension for numbered output files.
func IsExtension(text string) bool {
	const maxBytes = 32
	isOdd := func(c rune) bool { return c != '.' && !unicode.IsLetter(c) && !unicode.IsDigit(c) }
	return strings.HasPrefix(text, ".") && !strings.HasSuffix(text, ".") && len(text) <= maxBytes && !strings.ContainsFunc(text, isOdd)
}

// fileTypes checks the options that choose the format and the compression of a folder's files.
func (c *checker) fileTypes(files *pb.FileSink) {
	ext := files.GetExtension()
	compression := files.GetCompression()
	if ext != "" && !IsExtension(ext) {
		c.add("sink.files.extension", "is "+quoted(ext), "an extension with its dot, such as .csv.gz")
	}
	if IsInputOnly(compression) {
		c.add("sink.files.compression", "is "+ShortName(compression)+", which is only for input", "gzip, zstd or none")
	}
	if f := files.GetDefaultFormat(); formats.Of(f).InputOnly {
		c.add("sink.files.default_format", "is "+ShortName(f)+", which is only for input", formats.Names(formats.Writable).Or())
	} else if formats.Lake(formats.Of(f)) {
		c.add("sink.files.default_format", "is "+ShortName(f)+", which only sink.format can be", formats.Names(formats.Writable).Or())
	}
	for _, other := range []presence{{"sink.files.extension", ext != ""}, {"sink.files.compression", compression != 0}} {
		c.exclusive("keep one; a name such as {stem}.csv.gz sets the format and the compression", other, presence{"sink.files.name", files.GetName() != ""})
	}
}
