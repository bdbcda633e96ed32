package api

import (
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// outputParts are what may stand in the name of output files for a part of the
// input's path.
var outputParts = []string{"{stem}", "{name}", "{ext}", "{dir}"}

// OutputName is what an output file is called, below its folder, that is named
// after the input file: pattern with {stem}, {name}, {ext} and {dir} replaced.
// Dir is the input's folder below the one that all inputs lie in, and empty where
// it is that one. The dot before an extension that the input has not goes too.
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

// CompressionOf is how a file is compressed by its name, and the name without the
// ending that says so.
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

// braced is what stands in braces, and a brace that stands alone.
var braced = regexp.MustCompile(`\{[^{}]*\}|[{}]`)

// outputName checks how files are to be named after their inputs.
func (c *checker) outputName(name string) {
	for _, part := range braced.FindAllString(name, -1) {
		if !slices.Contains(outputParts, part) {
			c.add("sink.files.name", "has "+part, "the placeholders are {stem}, {name}, {ext} and {dir}")
		}
	}
	sample := OutputName(name, "dir", "name.ext")
	if !filepath.IsLocal(sample) || sample == "." || strings.HasSuffix(name, "/") || strings.ContainsRune(name, 0) {
		c.add("sink.files.name", "is "+quoted(name), "the name of a file below the output folder, such as {dir}/{stem}.txt")
	}
}

// named checks that there is an input file for each output file, where those are
// named after them.
func (c *checker) named(spec *pb.JobSpec) {
	files, source, batch := spec.GetSink().GetFiles(), spec.GetSource(), spec.GetBatch()
	if files.GetName() == "" {
		return
	}
	c.outputName(files.GetName())
	if source.GetStdin() || slices.Contains(source.GetFiles(), "-") || len(source.GetRecords()) > 0 || source.GetRange() != nil {
		c.add("sink.files.name", "names files after their inputs, but the input is not a file", "leave it out, or name input files")
	}
	for _, other := range append(batchRules(batch), given{"batch.files", batch.GetFiles() > 1}, given{"sink.files.single", files.GetSingle()}) {
		c.exclusive("keep one, because each named output file comes from exactly one input file", other, given{"sink.files.name", true})
	}
}
