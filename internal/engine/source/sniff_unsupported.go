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

// unsupportedFormat is a well-known format that Millrace neither reads nor writes.
type unsupportedFormat struct {
	name                  string
	extensions            string   // separated by spaces
	magics                []string // magic bytes, one of which must appear at magicOffset; empty for text formats
	magicOffset           int
	identifyingSubstrings []string // if set, the file's first bytes must also contain one of these strings
	advice                string   // tells the user how to read the format; FILE stands for the file's path
	unpackToolPattern     string   // a pattern for the names of programs that unpack the format, if any
}

const (
	convertAdvice        = "convert it to Parquet, CSV or JSON first"
	unpackAdvice         = "unpack it first"
	pythonRecipeAdvice   = "use the recipe for Python in docs/guides/sources.md"
	excelAdvice          = "save the sheet as CSV first, or " + pythonRecipeAdvice + "#excel"
	archiveMembersAdvice = "name its members, as in 'FILE/*.csv'; unpack it first if it is a pipe, lies in another archive, or lacks its extension"
	passToProgramAdvice  = "--format files makes the whole file one record, and --command can give it to a program"
)

// unsupportedFormats are tried in order.
var unsupportedFormats = []unsupportedFormat{
	{name: "an ORC file", extensions: ".orc", magics: []string{"ORC"}, advice: convertAdvice},
	{name: "a SQLite database", extensions: ".sqlite .sqlite3 .db", magics: []string{"SQLite format 3\x00"},
		advice: "export a table, as in sqlite3 -csv -header FILE 'SELECT * FROM t' | millrace run … -, or " + pythonRecipeAdvice + "#sqlite-and-mysql"},
	{name: "a WARC file", extensions: ".warc", magics: []string{"WARC/1.0\r\n", "WARC/1.1\r\n", "WARC/0.17\r\n", "WARC/0.18\r\n"}, advice: pythonRecipeAdvice + "#warc"},
	{name: "a DuckDB database", extensions: ".duckdb .ddb", magics: []string{"DUCK"}, magicOffset: 8,
		advice: `export a table, as in duckdb FILE "COPY t TO 't.parquet'"`},
	{name: "an Excel workbook or another Office file", extensions: ".xlsx .xlsm .xlsb .ods .docx .pptx", magics: []string{"PK\x03\x04"},
		identifyingSubstrings: []string{"[Content_Types].xml", "_rels/", "docProps/", "xl/worksheets/", "vnd.oasis.opendocument"}, advice: excelAdvice},
	{name: "an Excel workbook or another Office file", extensions: ".xls .doc", magics: []string{"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"}, advice: excelAdvice},
	{name: "an HDF5 file", extensions: ".h5 .hdf5 .hdf", magics: []string{"\x89HDF\r\n\x1a\n"}, advice: convertAdvice},
	{name: "a NetCDF file", extensions: ".nc", magics: []string{"CDF\x01", "CDF\x02", "CDF\x05"}, advice: convertAdvice},
	{name: "a Python pickle", extensions: ".pkl .pickle", magics: []string{"\x80\x02", "\x80\x03", "\x80\x04", "\x80\x05"}, advice: convertAdvice},
	{name: "a NumPy array", extensions: ".npy .npz", magics: []string{"\x93NUMPY"}, advice: convertAdvice},
	{name: "a file of R", extensions: ".rds .rdata", magics: []string{"X\n\x00\x00\x00", "RDX2\n", "RDX3\n"}, advice: convertAdvice},
	{name: "a file of SPSS or Stata", extensions: ".sav .dta", magics: []string{"$FL2", "$FL3", "<stata_dta>"}, advice: convertAdvice},
	{name: "a Feather file of version 1", magics: []string{"FEA1"}, advice: convertAdvice},
	{name: "a Hadoop sequence file", magics: []string{"SEQ\x06"}, advice: convertAdvice},

	{name: "compressed by LZMA", unpackToolPattern: "(xz|lz|lzma)", extensions: ".lzma", magics: []string{"\x5d\x00\x00"}, advice: "use a pipe, as in xz -dc FILE | millrace run … -"},
	{name: "compressed by lz4", unpackToolPattern: "lz4", extensions: ".lz4", magics: []string{"\x04\x22\x4d\x18"}, advice: "use a pipe, as in lz4 -dc FILE | millrace run … -"},
	{name: "compressed by Snappy", unpackToolPattern: "snzip", extensions: ".snappy .sz", magics: []string{"\xff\x06\x00\x00sNaPpY"}, advice: unpackAdvice},
	{name: "compressed by lzop", unpackToolPattern: "lzo", extensions: ".lzo", magics: []string{"\x89LZO\x00"}, advice: unpackAdvice},
	{name: "a ZIP archive", unpackToolPattern: "zip", extensions: ".zip", magics: []string{"PK\x03\x04", "PK\x05\x06"}, advice: archiveMembersAdvice},
	{name: "a tar archive", unpackToolPattern: "tar", extensions: ".tar .tgz", magics: []string{"ustar\x00", "ustar  \x00"}, magicOffset: tarMagicOffset,
		advice: archiveMembersAdvice + "; for shards, use --format webdataset"},
	{name: "a 7z archive", unpackToolPattern: "7z", extensions: ".7z", magics: []string{"7z\xbc\xaf\x27\x1c"}, advice: unpackAdvice},
	{name: "a RAR archive", unpackToolPattern: "rar", extensions: ".rar", magics: []string{"Rar!\x1a\x07"}, advice: unpackAdvice},

	{name: "a PDF document", extensions: ".pdf", magics: []string{"%PDF-1.", "%PDF-2."}, advice: passToProgramAdvice},
	{name: "a PNG image", extensions: ".png", magics: []string{"\x89PNG\r\n\x1a\n"}, advice: passToProgramAdvice},
	{name: "a JPEG image", extensions: ".jpg .jpeg", magics: []string{"\xff\xd8\xff"}, advice: passToProgramAdvice},
	{name: "a GIF image", extensions: ".gif", magics: []string{"GIF87a", "GIF89a"}, advice: passToProgramAdvice},
	{name: "a TIFF image", extensions: ".tif .tiff", magics: []string{"II*\x00", "MM\x00*"}, advice: passToProgramAdvice},
	{name: "an image, a sound or a video", extensions: ".webp .wav .mp3 .ogg .flac", magics: []string{"RIFF", "ID3", "OggS", "fLaC"}, advice: passToProgramAdvice},
	{name: "an image, a sound or a video", extensions: ".mp4 .mov .heic", magics: []string{"ftyp"}, magicOffset: 4, advice: passToProgramAdvice},
	{name: "a program", magics: []string{"\x7fELF"}, advice: passToProgramAdvice},

	{name: "markup", extensions: ".xml .html .yaml .yml"},
}

// magicSearchBytes is how many bytes at a file's start are searched for magic bytes.
const magicSearchBytes = 512

// hasMagicBytes reports whether start, the first bytes of a file, contains magic at the given offset. Ordinary text may
// also begin with a short sequence such as "ORC", so that counts only if a control character is nearby.
func hasMagicBytes(start []byte, offset int, magic string) bool {
	const minUnambiguousBytes = 7
	isControl := func(c byte) bool { return c < ' ' && !strings.ContainsRune("\t\n\f\r\x1b", rune(c)) }
	if len(start) < offset+len(magic) || string(start[offset:offset+len(magic)]) != magic {
		return false
	}
	isUnambiguous := len(magic) >= minUnambiguousBytes || !utf8.ValidString(magic)
	return isUnambiguous || slices.ContainsFunc(start[:min(len(start), magicSearchBytes)], isControl)
}

// detectUnsupportedFormat returns the unsupported format that a file's first bytes show, or nil.
func detectUnsupportedFormat(start []byte) *unsupportedFormat {
	for i := range unsupportedFormats {
		f := &unsupportedFormats[i]
		hasMagic := slices.ContainsFunc(f.magics, func(magic string) bool { return hasMagicBytes(start, f.magicOffset, magic) })
		isInStart := func(s string) bool { return bytes.Contains(start, []byte(s)) }
		if hasMagic && (f.identifyingSubstrings == nil || slices.ContainsFunc(f.identifyingSubstrings, isInStart)) {
			return f
		}
	}
	return nil
}

// checkSupportedFormat returns an error if a file's decompressed content begins like an unsupported format, or like
// another layer of compression. Otherwise it returns nil.
func checkSupportedFormat(file *workpb.Fragment, start []byte) error {
	if f := detectUnsupportedFormat(start); f != nil && f.advice == passToProgramAdvice && file.GetMember() != nil {
		return InputErrorf("%s: is %s: --format files '%s/' makes each member a record, and --format webdataset each sample of a tar file",
			file.GetPath(), f.name, ContainingFile(file).GetName())
	} else if f != nil {
		return InputErrorf("%s: is %s: %s", file.GetPath(), f.name, strings.ReplaceAll(f.advice, "FILE", file.GetName()))
	}
	if c := detectCompression(start); c != pb.Compression_COMPRESSION_NONE {
		return InputErrorf("%s: its content is compressed by %s: %s", file.GetPath(), jobspec.EnumShortName(c), unpackAdvice)
	}
	return nil
}

// IsBinary reports whether a file's first bytes prove that it isn't text. Zero bytes alone are no proof, because a
// crash can leave zeros in a log file.
func IsBinary(start []byte) bool {
	return bytes.IndexByte(start, 0) >= 0 && !utf8.Valid(start[:max(len(start)-utf8.UTFMax, 0)])
}

// UnwritableExtension returns the extension of a path if it names a well-known format or compression that
// Millrace can't write; otherwise "".
func UnwritableExtension(path string) string {
	compression, name := jobspec.CutCompressionSuffix(strings.ToLower(path))
	if jobspec.IsInputOnlyCompression(compression) {
		return filepath.Ext(strings.ToLower(path))
	}

	ext := filepath.Ext(name)
	if formats.Lookup(FormatByExtension(path)).IsInputOnly {
		return ext
	}
	hasExtension := func(f unsupportedFormat) bool { return slices.Contains(strings.Fields(f.extensions), ext) }
	if slices.ContainsFunc(unsupportedFormats, hasExtension) {
		return ext
	}
	return ""
}

// UnsupportedArchive is a file whose content Millrace can't unpack.
type UnsupportedArchive struct {
	// File is the file's name. FormatDescription describes its format, and completes the sentence "The file is …".
	File, FormatDescription string
	unpackToolPattern       string
}

// detectUnsupportedArchive returns an UnsupportedArchive if a file's decompressed content begins like an archive that
// Millrace can't unpack. Otherwise it returns nil.
func detectUnsupportedArchive(file *workpb.Fragment, start []byte) *UnsupportedArchive {
	if f := detectUnsupportedFormat(start); f != nil && f.unpackToolPattern != "" {
		return &UnsupportedArchive{file.GetName(), f.name, f.unpackToolPattern}
	}
	return nil
}

// IsUnpackedBy reports whether a command names a tool for the archive, such as lz4cat or bsdtar.
func (a *UnsupportedArchive) IsUnpackedBy(command string) bool {
	return regexp.MustCompile(`\b(f?un|bsd)?` + a.unpackToolPattern + `(cat|grep)?\b`).MatchString(command)
}
