package source

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/reader"
)

// Sniffed is how the files of a source are written.
type Sniffed struct {
	// Format of all files; never unspecified.
	Format pb.Format
	// Columns of Parquet and Arrow, and of lines; nil for CSV and JSON, whose
	// columns the SQL engine finds.
	Columns []*pb.Column
	// Documents says that JSON files are not an object a line: each is whole.
	Documents bool
	// FirstLines of CSV files; empty for long ones, and for files without a line.
	FirstLines []string
	// Shapes are the different columns that files of Parquet and Arrow have, in
	// the order of the first files that have them.
	Shapes []*Shape
	// Mixed says that some of these lack a column or have it in another type.
	Mixed bool
	// Notes for the user, a sentence each.
	Notes []string
	// Packed is why no records can be read of a file, though programs may make
	// something of it; nil where there is none.
	Packed error
}

// peekSize is how much of each file is looked at to know what it is.
const peekSize = 4 << 10

// longPeekSize replaces peekSize for JSON that begins with a long line.
const longPeekSize = 256 << 10

// Sniff finds the format and the compression of a source's fragments, by name
// and content, and completes each fragment: its compression, unit, extent, and
// whether it must stay whole. All files are looked at: one of another format is a
// *Problem that names two files.
//
// Names count first (.csv .tsv .psv .json .jsonl .ndjson .parquet .pq .arrow
// .feather .ipc .txt .log, with .gz .zst .bz2 behind them); a file with another
// name is what its content shows: Parquet, Arrow, JSON when its first line is
// an object, and lines otherwise.
func Sniff(ctx context.Context, src *pb.Source, fragments []*pb.Fragment, o Options) (*Sniffed, error) {
	if src.GetRecordStart() != "" { // which implies lines
		src = proto.CloneOf(src)
		src.Format = pb.Format_FORMAT_LINES
	}
	s := &sniffer{ctx: ctx, source: src, fragments: fragments, options: o, traits: make([]traits, len(fragments))}
	err := each(ctx, len(fragments), o.threads(), func(i int) error { return s.peek(i) })
	if err != nil {
		return nil, err
	}
	if err := s.agree(); err != nil {
		return nil, err
	}
	if err := s.extents(); err != nil {
		return nil, err
	}
	return s.describe(), nil
}

type sniffer struct {
	ctx       context.Context
	source    *pb.Source
	fragments []*pb.Fragment
	options   Options
	traits    []traits
	result    Sniffed
}

// peek looks at the start of one file.
func (s *sniffer) peek(i int) error {
	f := s.fragments[i]
	if f.GetUnit() == pb.Unit_UNIT_RECORDS {
		s.traits[i] = traits{format: s.source.GetFormat(), compression: pb.Compression_COMPRESSION_NONE}
		s.traits[i].look([]byte(strings.Join(s.source.GetRecords(), "\n")))
		return nil
	}
	t := byName(f.GetPath())
	head, err := s.start(f, &t, peekSize)
	if err != nil {
		return err
	}
	marked := isUTF16(head) && (s.source.GetFormat() == 0 || isText(s.source.GetFormat()))
	if t = t.merge(formatOf(head)); s.source.GetFormat() != 0 {
		t.format = s.source.GetFormat()
	}
	t.stream = len(head) > 0 && !strings.HasPrefix(string(head), "ARROW1")
	table := t.format == pb.Format_FORMAT_CSV || t.format == pb.Format_FORMAT_JSON
	if t.utf16 = marked || table && isBareUTF16(head); t.utf16 && !s.options.AnyText {
		return utf16Error(f.GetPath())
	}
	f.Whole = f.Whole || t.utf16
	// Objects without newlines between them must be documents if their line may be too long.
	// An array is one record if another line follows it.
	large := f.GetSizeBytes() > MaxRecordBytes(s.source) || t.compression != pb.Compression_COMPRESSION_NONE
	array := bytes.HasPrefix(bytes.TrimPrefix(head, bom), []byte("["))
	if t.format == pb.Format_FORMAT_JSON && (large || array) && len(head) == peekSize && bytes.IndexByte(head[:peekSize-1], '\n') < 0 {
		if head, err = s.start(f, &t, longPeekSize); err != nil {
			return err
		}
	}
	t.look(head)
	t.packed = packedAs(head)
	s.traits[i] = t
	return nil
}

// look notes how the start of a text is written.
func (t *traits) look(head []byte) {
	switch t.format {
	case pb.Format_FORMAT_CSV:
		t.first = firstLine(head)
	case pb.Format_FORMAT_JSON:
		t.document = reader.IsDocuments(head)
	}
}

// start reads the start of a file, decompressed, and finds its compression.
func (s *sniffer) start(f *pb.Fragment, t *traits, size int64) ([]byte, error) {
	file, err := openChecked(f, s.options)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	buf := make([]byte, min(size, f.GetSizeBytes()))
	if n, err := file.ReadAt(buf, 0); n < len(buf) {
		return nil, unreadable(f.GetPath(), err)
	}
	t.compression = s.compression(f, buf)
	f.Compression = t.compression
	switch {
	case t.compression != pb.Compression_COMPRESSION_NONE:
		return s.decompressedStart(f, size)
	case encoded(s.source):
		return s.fill(section(file, f.GetSizeBytes()), size)
	}
	return buf, nil
}

func (s *sniffer) compression(f *pb.Fragment, head []byte) pb.Compression {
	if c := s.source.GetCompression(); c != pb.Compression_COMPRESSION_UNSPECIFIED {
		return c
	}
	if c := compressionOf(head); c != pb.Compression_COMPRESSION_NONE {
		return c
	}
	// What is called compressed and isn't empty must be: reading it will say
	// what is wrong with it.
	if c := byName(f.GetPath()).compression; c != 0 && len(head) > 0 {
		return c
	}
	return pb.Compression_COMPRESSION_NONE
}

func (s *sniffer) decompressedStart(f *pb.Fragment, size int64) ([]byte, error) {
	d, err := openCompressed(f, s.options)
	if err != nil {
		return nil, err
	}
	defer d.Close()
	return s.fill(d, size)
}

// fill reads the start of a text, in UTF-8.
func (s *sniffer) fill(from io.Reader, size int64) ([]byte, error) {
	text, err := Decoded(from, s.source)
	if err != nil {
		return nil, err
	}
	buf := make([]byte, size)
	n, err := io.ReadFull(text, buf)
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		err = nil
	}
	return buf[:n], err
}

// firstLine is the first line, where it is wholly in head; a longer one is
// read again when it matters.
func firstLine(head []byte) string {
	line, _, found := strings.Cut(string(bytes.TrimPrefix(head, bom)), "\n")
	if !found && len(head) == peekSize {
		return ""
	}
	return strings.Clone(strings.TrimSuffix(line, "\r"))
}

// agree settles on one format for all files. Empty ones have no vote.
func (s *sniffer) agree() error {
	s.result.Format = s.source.GetFormat()
	leader := -1
	for i, t := range s.traits {
		if t.format == pb.Format_FORMAT_UNSPECIFIED {
			t.format = pb.Format_FORMAT_LINES
		}
		s.traits[i] = t
		if s.source.GetFormat() != 0 || s.fragments[i].GetSizeBytes() == 0 && s.fragments[i].GetUnit() == pb.Unit_UNIT_BYTES {
			continue
		}
		if leader < 0 {
			leader = i
		} else if t.format != s.traits[leader].format {
			return s.conflict(leader, i)
		}
	}
	switch {
	case s.result.Format != 0:
	case leader >= 0:
		s.result.Format = s.traits[leader].format
	case len(s.traits) > 0:
		s.result.Format = s.traits[0].format
	default:
		s.result.Format = pb.Format_FORMAT_LINES
	}
	return s.readable()
}

func (s *sniffer) conflict(i, j int) error {
	a, b := s.fragments[i].GetPath(), s.fragments[j].GetPath()
	return &Problem{Kind: Conflict, Path: a, Other: b, Text: fmt.Sprintf(
		"is %s, but %s is %s: name files of one format, or set --format", FormatName(s.traits[i].format), b, FormatName(s.traits[j].format))}
}

// readable refuses what no reader can do.
func (s *sniffer) readable() error {
	if f := s.result.Format; s.source.GetCsv() != nil && f != pb.Format_FORMAT_CSV && len(s.fragments) > 0 {
		return &Problem{Kind: Conflict, Path: s.fragments[0].GetPath(), Text: fmt.Sprintf(
			"is read as %s, but the job has CSV options: remove them, or set the job's source.format to csv", FormatName(f))}
	}
	for i, t := range s.traits {
		f := s.fragments[i]
		if s.result.Format == pb.Format_FORMAT_PARQUET && (t.compression != pb.Compression_COMPRESSION_NONE || f.GetUnit() == pb.Unit_UNIT_RECORDS) {
			return &Problem{Kind: Unsupported, Path: f.GetPath(), Text: "Parquet is read from plain files only: decompress it first"}
		}
		if s.result.Format == pb.Format_FORMAT_ARROW && f.GetUnit() == pb.Unit_UNIT_RECORDS {
			return &Problem{Kind: Unsupported, Path: "source", Text: "inline records are text"}
		}
	}
	return nil
}

// FormatName is how people call a format.
func FormatName(f pb.Format) string {
	switch f {
	case pb.Format_FORMAT_CSV:
		return "CSV"
	case pb.Format_FORMAT_JSON:
		return "JSON"
	case pb.Format_FORMAT_PARQUET:
		return "Parquet"
	case pb.Format_FORMAT_ARROW:
		return "Arrow"
	}
	return "text lines"
}

// describe tells what else was seen of the files.
func (s *sniffer) describe() *Sniffed {
	if i := slices.IndexFunc(s.traits, func(t traits) bool { return t.packed != "" }); i >= 0 {
		s.result.Packed = &Problem{Kind: Unsupported, Path: s.fragments[i].GetPath(), Text: "is " + s.traits[i].packed + ": convert it to text first"}
	}
	if i := slices.IndexFunc(s.traits, func(t traits) bool { return t.utf16 }); i >= 0 {
		s.result.Packed = utf16Error(s.fragments[i].GetPath())
	}
	switch s.result.Format {
	case pb.Format_FORMAT_LINES:
		s.result.Columns = format.LineColumns()
	case pb.Format_FORMAT_JSON:
		s.result.Documents = slices.ContainsFunc(s.traits, func(t traits) bool { return t.document })
		for _, f := range s.fragments {
			f.Whole = f.Whole || s.result.Documents
		}
	case pb.Format_FORMAT_CSV:
		for _, t := range s.traits {
			s.result.FirstLines = append(s.result.FirstLines, t.first)
		}
	}
	return &s.result
}
