package source

import (
	"io"
	"strings"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/ianaindex"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	pb "github.com/millrace/millrace/api/millracev1"
)

// LookupEncoding returns the text encoding with the given name, or nil for UTF-8. It also accepts DuckDB's names
// "latin-1" and "utf-16". The latter is little-endian unless a byte order mark says otherwise.
func LookupEncoding(name string) (encoding.Encoding, error) {
	switch plain := strings.ReplaceAll(strings.ToLower(name), "_", "-"); plain {
	case "", "utf-8", "utf8":
		return nil, nil
	case "utf-16", "utf16":
		return unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), nil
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

// TranscodesToUTF8 reports whether the reader converts text to UTF-8. If it does, offsets in the converted text differ
// from offsets in the files.
func (r *Reader) TranscodesToUTF8() bool { return needsTranscoding(r.source) }
