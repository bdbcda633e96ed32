package jobspec

import (
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/formats"
)

// placeholders may appear in sink.files.name.
var placeholders = []string{"{stem}", "{name}", "{ext}", "{dir}"}

// OutputName returns the path of an input file's output, relative to the output folder. It
// replaces {stem}, {name}, {ext} and {dir} in pattern. Dir is the input's folder relative to
// the common folder of all inputs, and may be empty. If the input has no extension, ".{ext}"
// expands to nothing.
func OutputName(pattern, dir, file string) string {
	_, plain := CompressionOf(file)
	if plain == "" {
		plain = file
	}
	ext := path.Ext(plain)
	stem := strings.TrimSuffix(plain, ext)
	if stem == "" { // .profile has no extension
		stem, ext = plain, ""
	}
	if dir == "" {
		pattern = strings.TrimPrefix(pattern, "{dir}/")
	}
	parts := strings.NewReplacer("{stem}", stem, "{name}", file, ".{ext}", ext, "{ext}", strings.TrimPrefix(ext, "."), "{dir}", dir)
	return path.Clean(parts.Replace(pattern))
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
	}
	return pb.Compression_COMPRESSION_UNSPECIFIED, name
}

// braced matches a placeholder or an unmatched brace.
var braced = regexp.MustCompile(`\{[^{}]*\}|[{}]`)

// outputName checks the pattern in sink.files.name.
func (c *checker) outputName(name string) {
	for _, part := range braced.FindAllString(name, -1) {
		if !slices.Contains(placeholders, part) {
			c.add("sink.files.name", "has "+part, "the placeholders are {stem}, {name}, {ext} and {dir}")
		}
	}
	sample := OutputName(name, "dir", "name.ext")
	if !filepath.IsLocal(sample) || sample == "." || strings.HasSuffix(name, "/") || strings.ContainsRune(name, 0) {
		c.add("sink.files.name", "is "+quoted(name), "the name of a file below the output folder, such as {dir}/{stem}.txt")
	}
}

// namedOutputs checks that a job with sink.files.name has exactly one input file for each
// output file.
func (c *checker) namedOutputs(spec *pb.JobSpec) {
	files, source, batch := spec.GetSink().GetFiles(), spec.GetSource(), spec.GetBatch()
	c.fileTypes(files)
	if files.GetName() == "" {
		return
	}
	c.outputName(files.GetName())
	if slices.Contains(source.GetFiles(), "-") {
		c.add("sink.files.name", "names files after their inputs, but the input is not a file", "leave it out, or name input files")
	}
	for _, other := range append(batchSizeFields(batch), presence{"batch.files", batch.GetFiles() > 1}, presence{"sink.files.single", files.GetSingle()}) {
		c.exclusive("keep one, because each named output file comes from exactly one input file", other, presence{"sink.files.name", true})
	}
}

// NotParquet is the error of a job that has options for Parquet, but writes another format.
const NotParquet = "--compression and --row-group-size are for Parquet output (-o out.parquet, or --output-format parquet). " +
	"To compress text, use a name such as -o out.csv.gz or -o 'out/*.csv.zst'. The input's compression is detected, or set with --input-compression"

// CompressionSuffix returns the extension of files that Millrace compresses; "" if it can't or doesn't.
func CompressionSuffix(c pb.Compression) string {
	return map[pb.Compression]string{pb.Compression_COMPRESSION_GZIP: ".gz", pb.Compression_COMPRESSION_ZSTD: ".zst"}[c]
}

// IsExtension reports whether a text, such as .csv.gz, can end the names of numbered files.
func IsExtension(text string) bool {
	const maxBytes = 32
	isOdd := func(c rune) bool { return c != '.' && !unicode.IsLetter(c) && !unicode.IsDigit(c) }
	return strings.HasPrefix(text, ".") && !strings.HasSuffix(text, ".") && len(text) <= maxBytes && !strings.ContainsFunc(text, isOdd)
}

// fileTypes checks the options that choose the format and the compression of a folder's files.
func (c *checker) fileTypes(files *pb.FileSink) {
	ext, compression := files.GetExtension(), files.GetCompression()
	if ext != "" && !IsExtension(ext) {
		c.add("sink.files.extension", "is "+quoted(ext), "an extension with its dot, such as .csv.gz")
	}
	if compression == pb.Compression_COMPRESSION_BZIP2 {
		c.add("sink.files.compression", "is bzip2, which is only for input", "gzip, zstd or none")
	}
	if f := files.GetDefaultFormat(); formats.Of(f).InputOnly {
		c.add("sink.files.default_format", "is "+ShortName(f)+", which is only for input", formats.Names(formats.Writable).Or())
	}
	for _, other := range []presence{{"sink.files.extension", ext != ""}, {"sink.files.compression", compression != 0}} {
		c.exclusive("keep one; a name such as {stem}.csv.gz sets the format and the compression", other, presence{"sink.files.name", files.GetName() != ""})
	}
}
