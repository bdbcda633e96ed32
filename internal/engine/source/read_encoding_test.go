package source

import (
	"encoding/binary"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func encodeUnits(order binary.ByteOrder, units any) string {
	text, _ := binary.Append(nil, order, units)
	return string(text)
}

func utf16LE(text string) string { return encodeUnits(binary.LittleEndian, utf16.Encode([]rune(text))) }
func utf16BE(text string) string { return encodeUnits(binary.BigEndian, utf16.Encode([]rune(text))) }

// The text spans several of the decoder's buffers. It has surrogate pairs, a real U+FFFD, and a letter (上) whose
// encoding contains the byte of a newline.
func TestEncoding_MarkDecides(t *testing.T) {
	records := strings.Repeat("é上😀\ufffd,1\n", 1000)
	text := "\ufeffa,b\n" + records
	for name, content := range map[string]string{
		"8.csv": text, "16le.csv": utf16LE(text), "16be.csv": utf16BE(text),
		"32le.csv": encodeUnits(binary.LittleEndian, []rune(text)), "32be.csv": encodeUnits(binary.BigEndian, []rune(text)),
		"16le.csv.gz": string(compressorByExtension[".gz"](utf16LE(text))),
	} {
		src := csvSourceWithHeader(writeFile(t, filepath.Join(t.TempDir(), name), content))
		for _, src.Encoding = range []string{"", "utf-8", "latin-1", "utf-16", "utf-16le", "utf-16be", "utf-32"} {
			if name == "8.csv" && needsTranscoding(src) { // as in a stream, the named encoding applies
				continue
			}
			fragments, s := mustListAndSniff(t, src)
			f := fragments[0]
			var got string
			for _, p := range newTestReader(src, s).Parts([]*workpb.Split{{To: 33, Source: f}, {From: 33, To: f.Extent, Source: f}}) {
				part, err := readPart(t, p)
				must.OK(t, err)
				got += part
			}
			if got != records || s.CSVFirstLines[0] != "a,b" || s.UnparsableErr != nil || !f.Whole && name != "8.csv" {
				t.Errorf("%s as %q: got %.30q after %.30q, whole %t, %v", name, src.Encoding, got, s.CSVFirstLines[0], f.Whole, s.UnparsableErr)
			}
		}
	}
}

func TestEncoding_RejectsDamagedUTF16(t *testing.T) {
	start := utf16LE("\ufeff" + strings.Repeat("line\n", 10_000))
	for _, end := range []string{"x", "\x00\xd8", "\x00\xd8\n\x00", "\x00\xdc\n\x00", "\x00\xdc\x00\xd8\n\x00"} {
		src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.txt"), start+end))
		fragments, s := mustListAndSniff(t, src)
		_, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0])
		if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(err.Error(), "x.txt: is not valid UTF-16") {
			t.Errorf("%q: got %v", end, err)
		}
	}
}

func TestEncoding_RejectsNULInFirstRecord(t *testing.T) {
	for text, isRefused := range map[string]bool{
		utf16LE("k,v\n"): true, utf16BE("k,v\n"): true, utf16LE("\r\nk\n"): true, utf16BE("\nk\n"): true, utf16LE("Имя\nИван\n"): true, "a\x00b\x00": true,
		"a\nb\x00\n": false, "a\rb\x00\r": false, "\x00\x00\x00a truncated log\n": false,
	} {
		for _, name := range []string{"x.csv", "x.txt", "x.jsonl", "x"} {
			src := fileSource(writeFile(t, filepath.Join(t.TempDir(), name), text))
			_, s := mustListAndSniff(t, src)
			if err := s.UnparsableErr; (err != nil) != isRefused || isRefused && !strings.Contains(err.Error(), "--encoding") {
				t.Errorf("%q in %s: got %v", text, name, err)
			}
			src.Encoding = "utf-8"
			if _, s := mustListAndSniff(t, src); s.UnparsableErr != nil {
				t.Errorf("%q in %s, as UTF-8: got %v", text, name, s.UnparsableErr)
			}
		}
	}
}
