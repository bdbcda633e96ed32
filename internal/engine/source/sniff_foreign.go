package source

import (
	"bytes"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// foreignFormat is a well-known format that Millrace neither reads nor writes.
type foreignFormat struct {
	name       string
	extensions string   // separated by spaces
	marks      []string // magic bytes, one of which must appear at offset; empty for text formats
	offset     int
	inside     []string // if set, the file's first bytes must also contain one of these strings
	advice     string   // tells the user how to read the format; FILE stands for the file's path
	tool       string   // a pattern for the names of programs that unpack the format, if any
}

const (
	convertAdvice = "convert it to Parquet, CSV or JSON first"
	unpackAdvice  = "unpack it first"
	recipeAdvice  = "use the recipe for Python in docs/guides/sources.md"
	excelAdvice   = "save the sheet as CSV first, or " + recipeAdvice + "#excel"
	membersAdvice = "name its members, as in 'FILE/*.csv'; unpack it first if it is a pipe, lies in another archive, or lacks its extension"
	programAdvice = "--format files makes the whole file one record, and --command can give it to a program"
)

// foreignFormats are tried in order.
var foreignFormats = []foreignFormat{
	{name: "an ORC file", extensions: ".orc", marks: []string{"ORC"}, advice: convertAdvice},
	{name: "a SQLite database", extensions: ".sqlite .sqlite3 .db", marks: []string{"SQLite format 3\x00"},
		advice: "export a table, as in sqlite3 -csv -header FILE 'SELECT * FROM t' | millrace run … -, or " + recipeAdvice + "#sqlite-and-mysql"},
	{name: "a WARC file", extensions: ".warc", marks: []string{"WARC/1.0\r\n", "WARC/1.1\r\n", "WARC/0.17\r\n", "WARC/0.18\r\n"}, advice: recipeAdvice + "#warc"},
	{name: "a DuckDB database", extensions: ".duckdb .ddb", marks: []string{"DUCK"}, offset: 8,
		advice: `export a table, as in duckdb FILE "COPY t TO 't.parquet'"`},
	{name: "an Excel workbook or another Office file", extensions: ".xlsx .xlsm .xlsb .ods .docx .pptx", marks: []string{"PK\x03\x04"},
		inside: []string{"[Content_Types].xml", "_rels/", "docProps/", "xl/worksheets/", "vnd.oasis.opendocument"}, advice: excelAdvice},
	{name: "an Excel workbook or another Office file", extensions: ".xls .doc", marks: []string{"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"}, advice: excelAdvice},
	{name: "an HDF5 file", extensions: ".h5 .hdf5 .hdf", marks: []string{"\x89HDF\r\n\x1a\n"}, advice: convertAdvice},
	{name: "a NetCDF file", extensions: ".nc", marks: []string{"CDF\x01", "CDF\x02", "CDF\x05"}, advice: convertAdvice},
	{name: "a Python pickle", extensions: ".pkl .pickle", marks: []string{"\x80\x02", "\x80\x03", "\x80\x04", "\x80\x05"}, advice: convertAdvice},
	{name: "a NumPy array", extensions: ".npy .npz", marks: []string{"\x93NUMPY"}, advice: convertAdvice},
	{name: "a file of R", extensions: ".rds .rdata", marks: []string{"X\n\x00\x00\x00", "RDX2\n", "RDX3\n"}, advice: convertAdvice},
	{name: "a file of SPSS or Stata", extensions: ".sav .dta", marks: []string{"$FL2", "$FL3", "<stata_dta>"}, advice: convertAdvice},
	{name: "a Feather file of version 1", marks: []string{"FEA1"}, advice: convertAdvice},
	{name: "a Hadoop sequence file", marks: []string{"SEQ\x06"}, advice: convertAdvice},

	{name: "compressed by LZMA", tool: "(xz|lz|lzma)", extensions: ".lzma", marks: []string{"\x5d\x00\x00"}, advice: "use a pipe, as in xz -dc FILE | millrace run … -"},
	{name: "compressed by lz4", tool: "lz4", extensions: ".lz4", marks: []string{"\x04\x22\x4d\x18"}, advice: "use a pipe, as in lz4 -dc FILE | millrace run … -"},
	{name: "compressed by Snappy", tool: "snzip", extensions: ".snappy .sz", marks: []string{"\xff\x06\x00\x00sNaPpY"}, advice: unpackAdvice},
	{name: "compressed by lzop", tool: "lzo", extensions: ".lzo", marks: []string{"\x89LZO\x00"}, advice: unpackAdvice},
	{name: "a ZIP archive", tool: "zip", extensions: ".zip", marks: []string{"PK\x03\x04", "PK\x05\x06"}, advice: membersAdvice},
	{name: "a tar archive", tool: "tar", extensions: ".tar .tgz", marks: []string{"ustar\x00", "ustar  \x00"}, offset: tarMarkOffset,
		advice: membersAdvice + "; for shards, use --format webdataset"},
	{name: "a 7z archive", tool: "7z", extensions: ".7z", marks: []string{"7z\xbc\xaf\x27\x1c"}, advice: unpackAdvice},
	{name: "a RAR archive", tool: "rar", extensions: ".rar", marks: []string{"Rar!\x1a\x07"}, advice: unpackAdvice},

	{name: "a PDF document", extensions: ".pdf", marks: []string{"%PDF-1.", "%PDF-2."}, advice: programAdvice},
	{name: "a PNG image", extensions: ".png", marks: []string{"\x89PNG\r\n\x1a\n"}, advice: programAdvice},
	{name: "a JPEG image", extensions: ".jpg .jpeg", marks: []string{"\xff\xd8\xff"}, advice: programAdvice},
	{name: "a GIF image", extensions: ".gif", marks: []string{"GIF87a", "GIF89a"}, advice: programAdvice},
	{name: "a TIFF image", extensions: ".tif .tiff", marks: []string{"II*\x00", "MM\x00*"}, advice: programAdvice},
	{name: "an image, a sound or a video", extensions: ".webp .wav .mp3 .ogg .flac", marks: []string{"RIFF", "ID3", "OggS", "fLaC"}, advice: programAdvice},
	{name: "an image, a sound or a video", extensions: ".mp4 .mov .heic", marks: []string{"ftyp"}, offset: 4, advice: programAdvice},
	{name: "a program", marks: []string{"\x7fELF"}, advice: programAdvice},

	{name: "markup", extensions: ".xml .html .yaml .yml"},
}

// markBytes is how many bytes at a file's start are searched for magic bytes.
const markBytes = 512

// hasMark reports whether start, the first bytes of a file, has the magic bytes mark at the given offset. Ordinary
// text may also begin with a short mark such as "ORC", so a short mark counts only if a control character is
// nearby.
func hasMark(start []byte, offset int, mark string) bool {
	const longMark = 7
	isControl := func(c byte) bool { return c < ' ' && !strings.ContainsRune("\t\n\f\r\x1b", rune(c)) }
	if len(start) < offset+len(mark) || string(start[offset:offset+len(mark)]) != mark {
		return false
	}
	return len(mark) >= longMark || !utf8.ValidString(mark) || slices.ContainsFunc(start[:min(len(start), markBytes)], isControl)
}

// foreignOf returns the foreign format that a file's first bytes show, or nil.
func foreignOf(start []byte) *foreignFormat {
	for i := range foreignFormats {
		f := &foreignFormats[i]
		marked := slices.ContainsFunc(f.marks, func(mark string) bool { return hasMark(start, f.offset, mark) })
		if marked && (f.inside == nil || slices.ContainsFunc(f.inside, func(s string) bool { return bytes.Contains(start, []byte(s)) })) {
			return f
		}
	}
	return nil
}

// foreignProblem returns an error if a file's decompressed content begins like an unsupported format, or like
// another layer of compression. Otherwise it returns nil.
func foreignProblem(file *workpb.Fragment, start []byte) error {
	if f := foreignOf(start); f != nil && f.advice == programAdvice && file.GetMember() != nil {
		return Problemf("%s: is %s: --format files '%s/' makes each member a record, and --format webdataset each sample of a tar file",
			file.GetPath(), f.name, Stored(file).GetName())
	} else if f != nil {
		return Problemf("%s: is %s: %s", file.GetPath(), f.name, strings.ReplaceAll(f.advice, "FILE", file.GetName()))
	}
	if c := compressionOf(start); c != pb.Compression_COMPRESSION_NONE {
		return Problemf("%s: its content is compressed by %s: %s", file.GetPath(), jobspec.ShortName(c), unpackAdvice)
	}
	return nil
}

// IsBinary reports whether a file's first bytes prove that it isn't text. Zero bytes alone are no proof, because a
// crash can leave zeros in a log file.
func IsBinary(start []byte) bool {
	return bytes.IndexByte(start, 0) >= 0 && !utf8.Valid(start[:max(len(start)-utf8.UTFMax, 0)])
}

// Unwritable returns the extension of a path if it names a well-known format or compression that
// Millrace can't write; otherwise "".
func Unwritable(path string) string {
	compression, name := jobspec.CompressionOf(strings.ToLower(path))
	if jobspec.IsInputOnly(compression) {
		return filepath.Ext(strings.ToLower(path))
	}
	ext := filepath.Ext(name)
	if formats.Of(FormatCalled(path)).InputOnly {
		return ext
	}
	if slices.ContainsFunc(foreignFormats, func(f foreignFormat) bool { return slices.Contains(strings.Fields(f.extensions), ext) }) {
		return ext
	}
	return ""
}

// Archive is a file whose content Millrace can't unpack.
type Archive struct {
	// File is the file's name. Kind describes its format, and completes the sentence "The file is …".
	File, Kind string
	tool       string
}

// archiveOf returns an Archive if a file's decompressed content begins like an archive that Millrace can't unpack.
// Otherwise it returns nil.
func archiveOf(file *workpb.Fragment, start []byte) *Archive {
	if f := foreignOf(start); f != nil && f.tool != "" {
		return &Archive{file.GetName(), f.name, f.tool}
	}
	return nil
}

// UnpackedBy reports whether a command names a tool for the archive, such as lz4cat or bsdtar.
func (a *Archive) UnpackedBy(command string) bool {
	return regexp.MustCompile(`\b(f?un|bsd)?` + a.tool + `(cat|grep)?\b`).MatchString(command)
}
