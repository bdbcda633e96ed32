package source

import (
	"bufio"
	"bytes"
	"io"
	"strings"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/ianaindex"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/encoding/unicode/utf32"
	"golang.org/x/text/transform"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// LookupEncoding returns the text encoding with the given name, or nil for UTF-8. It also accepts DuckDB's names
// "latin-1" and "utf-16". UTF-16 and UTF-32 are little-endian unless a byte order mark says otherwise.
func LookupEncoding(name string) (encoding.Encoding, error) {
	switch plain := strings.ReplaceAll(strings.ToLower(name), "_", "-"); plain {
	case "", "utf-8", "utf8":
		return nil, nil
	case "utf-16", "utf16":
		return unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), nil
	case "utf-32":
		return utf32.UTF32(utf32.LittleEndian, utf32.UseBOM), nil
	case "latin-1":
		name = "latin1"
	}
	found, err := ianaindex.IANA.Encoding(name)
	if err != nil || found == nil {
		return nil, InputErrorf("source: the encoding %s is not known: name it as IANA does, such as latin-1, utf-16, windows-1252 or shift_jis", name)
	}
	return found, nil
}

// NewUTF8Reader converts a source's text to UTF-8.
func NewUTF8Reader(in io.Reader, src *pb.Source) (io.Reader, error) {
	from, err := LookupEncoding(src.GetEncoding())
	if err != nil || from == nil {
		return in, err
	}
	return transform.NewReader(in, from.NewDecoder()), nil
}

// DecodeToUTF8 is like NewUTF8Reader, for text in memory.
func DecodeToUTF8(text []byte, src *pb.Source) ([]byte, error) {
	from, err := LookupEncoding(src.GetEncoding())
	if err != nil || from == nil {
		return text, err
	}
	return from.NewDecoder().Bytes(text)
}

// NewEncodingWriter returns a writer that converts UTF-8 to the named encoding. Closing it doesn't close the underlying
// writer.
func NewEncodingWriter(to io.Writer, name string) (io.WriteCloser, error) {
	into, err := LookupEncoding(name)
	if err != nil {
		return nil, err
	}
	if into == nil {
		into = encoding.Nop
	}
	return transform.NewWriter(to, encoding.ReplaceUnsupported(into.NewEncoder())), nil
}

// needsTranscoding reports whether a source's text is not UTF-8.
func needsTranscoding(src *pb.Source) bool {
	from, err := LookupEncoding(src.GetEncoding())
	return from != nil || err != nil
}

// MayTranscode reports whether the reader may convert a file's text to UTF-8. If it does, offsets in the converted text
// differ from offsets in the file.
func (r *Reader) MayTranscode(f *workpb.Fragment) bool {
	return f.GetNumbered() || needsTranscoding(r.source)
}

// wideMark is the byte order mark of an encoding in which a newline has several bytes. Such text can't be cut at byte
// offsets, so Sniff sets Fragment.Numbered for a file that is to be decoded.
type wideMark struct {
	name, bytes string
	encoding    encoding.Encoding
}

// wideMarks are tried in order, because the mark of UTF-32LE begins with that of UTF-16LE.
var wideMarks = []*wideMark{
	{"UTF-32", "\xff\xfe\x00\x00", utf32.UTF32(utf32.LittleEndian, utf32.IgnoreBOM)},
	{"UTF-32", "\x00\x00\xfe\xff", utf32.UTF32(utf32.BigEndian, utf32.IgnoreBOM)},
	{"UTF-16", "\xff\xfe", unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM)},
	{"UTF-16", "\xfe\xff", unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM)},
}

// findWideMark returns the mark that a text begins with, or nil.
func findWideMark(start []byte) *wideMark {
	for _, mark := range wideMarks {
		if bytes.HasPrefix(start, []byte(mark.bytes)) {
			return mark
		}
	}
	return nil
}

// undecodedError is the error for a job that needs the records of a file that it doesn't decode.
func (m *wideMark) undecodedError(f *workpb.Fragment) error {
	return processor.Fatal("%s: is %s text, which this job reads only as bytes: to convert it to UTF-8, add --encoding %[2]s", f.GetPath(), m.name)
}

// CheckFollowable refuses a stream's input that begins with the byte order mark of UTF-16 or UTF-32.
func CheckFollowable(name string, start []byte) error {
	if m := findWideMark(start); m != nil {
		return processor.Fatal("%s: text in %s can't be followed: remove `follow` (--follow), or pipe it through iconv -f %[2]s -t UTF-8", name, m.name)
	}
	return nil
}

// CheckNoNULInFirstLine refuses a followed file that looks like UTF-16 without a byte order mark, unless the source names
// an encoding.
func CheckNoNULInFirstLine(src *pb.Source, name string, start []byte) error {
	if src.GetEncoding() != "" || !hasNULInFirstLine(start) {
		return nil
	}
	return processor.Fatal("%s: has NUL bytes in its first record, as UTF-16 does, which can't be followed: "+
		"convert it with iconv -f utf-16le -t utf-8, or keep the NUL bytes with --encoding utf-8", name)
}

// decodeFile converts a file's content to UTF-8. A wideMark overrides a source's encoding that contradicts it, so that
// the files of one source may have different encodings. The mark of UTF-8 stays, because offsets count it.
func decodeFile(content io.Reader, src *pb.Source, f *workpb.Fragment) (io.Reader, error) {
	if !f.GetNumbered() && !needsTranscoding(src) {
		return content, nil
	}
	in := bufio.NewReader(content)
	start, err := in.Peek(4)
	if err != nil && err != io.EOF {
		return nil, err
	}

	if mark := findWideMark(start); mark != nil && !mark.agreesWith(src) {
		size, _ := in.Discard(len(mark.bytes)) // can't fail, because Peek has buffered these bytes
		return transform.NewReader(in, &strictDecoder{mark.encoding.NewDecoder(), mark, f.GetPath(), int64(size)}), nil
	}
	return NewUTF8Reader(in, src)
}

// agreesWith reports whether a source names an encoding that has this mark.
func (m *wideMark) agreesWith(src *pb.Source) bool {
	named, _ := LookupEncoding(src.GetEncoding())
	if named == nil {
		return false
	}
	text, err := named.NewDecoder().String(m.bytes)
	return err == nil && (text == "" || text == bom.UTF8)
}

// strictDecoder fails where the library's decoder would replace damaged text with U+FFFD.
type strictDecoder struct {
	transform.Transformer
	mark   *wideMark
	path   string
	offset int64 // the number of bytes consumed
}

// Transform implements transform.Transformer.
func (d *strictDecoder) Transform(dst, src []byte, atEOF bool) (nDst, nSrc int, err error) {
	nDst, nSrc, err = d.Transformer.Transform(dst, src, atEOF)
	// The file may really contain U+FFFD, in which case encoding the text gives the same bytes again.
	if bytes.Contains(dst[:nDst], []byte("\ufffd")) {
		if again, _ := d.mark.encoding.NewEncoder().Bytes(dst[:nDst]); !bytes.Equal(again, src[:nSrc]) {
			return 0, 0, processor.Fatal("%s: is not valid %s between bytes %d and %d: repair it, or add --encoding %[2]s to read damaged characters as U+FFFD",
				d.path, d.mark.name, d.offset, d.offset+int64(nSrc))
		}
	}
	d.offset += int64(nSrc)
	return nDst, nSrc, err
}
