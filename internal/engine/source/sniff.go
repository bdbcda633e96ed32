package source

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// Sniffed describes the files of a source.
type Sniffed struct {
	// Format of all files; never unspecified.
	Format pb.Format
	// Columns of Parquet, Arrow and lines; nil for CSV and JSON.
	Columns []*pb.Column
	// Documents means that JSON records are not one on each line, so that files can't be cut.
	Documents bool
	// FirstLines of CSV files; empty for long ones, and for files without a line.
	FirstLines []string
	// Shapes are the different columns of Parquet or Arrow files, in the order of the files.
	Shapes []*Shape
	// Mixed means that some shapes lack a column, or have it in another type.
	Mixed bool
	// Packed is why only programs can read a file, such as an archive; nil if there is none.
	Packed error
}

// peekSize is how many bytes of each file show its format.
const peekSize = 4 << 10

// longPeekSize replaces peekSize for JSON that begins with a long line of objects.
const longPeekSize = 256 << 10

// Sniff finds the format of a source's files, which must all have the same. It completes each
// fragment: its compression, unit, extent, and whether it must stay whole.
//
// A file's extension gives its format. Without a known one, the content does: Parquet, Arrow,
// JSON if the first line is an object, and otherwise lines.
func Sniff(ctx context.Context, src *pb.Source, fragments []*pb.Fragment, o Options) (*Sniffed, error) {
	s := &sniffer{ctx: ctx, source: src, fragments: fragments, options: o, traits: make([]traits, len(fragments))}
	if s.Format = src.GetFormat(); src.GetRecordStart() != "" {
		s.Format = pb.Format_FORMAT_LINES
	}
	if err := o.each(ctx, len(fragments), s.peek); err != nil {
		return nil, err
	}
	if err := s.agree(); err != nil {
		return nil, err
	}
	s.FirstLines = make([]string, len(fragments))
	for i, t := range s.traits {
		s.Packed, s.Documents = cmp.Or(s.Packed, t.packed), s.Documents || t.document
		s.FirstLines[i] = t.first
	}
	for _, f := range fragments {
		f.Whole = f.Whole || f.Compression != pb.Compression_COMPRESSION_NONE || encoded(src) || s.Documents
	}
	if s.Format == pb.Format_FORMAT_LINES {
		s.Columns = format.LineColumns()
	} else if !isText(s.Format) {
		return &s.Sniffed, s.readShapes()
	}
	return &s.Sniffed, nil
}

type sniffer struct {
	Sniffed
	ctx       context.Context
	source    *pb.Source
	fragments []*pb.Fragment
	options   Options
	traits    []traits // one for each fragment
	shapes    sync.Map // of *Shape, by the text of their schema

	anyDocument atomic.Bool // a file's traits have document set
}

// traits is what the name and the start of one file show.
type traits struct {
	format   pb.Format
	first    string // see Sniffed.FirstLines
	stream   bool   // Arrow data is not in the file format
	document bool   // see Sniffed.Documents
	packed   error  // see Sniffed.Packed
}

// peek looks at the start of one file.
func (s *sniffer) peek(i int) error {
	f, t := s.fragments[i], &s.traits[i]
	if f.GetUnit() == pb.Unit_UNIT_RECORDS {
		t.format = cmp.Or(s.Format, pb.Format_FORMAT_LINES)
		t.look([]byte(strings.Join(s.source.GetRecords(), "\n")))
		return nil
	}
	buffer := heads.Get().(*[headSize]byte)
	defer heads.Put(buffer)
	head, err := s.start(f, buffer[:], peekSize)
	if err != nil {
		return err
	}
	t.format = cmp.Or(s.Format, binaryFormat(head), FormatCalled(f.GetPath()))
	if t.format == pb.Format_FORMAT_UNSPECIFIED && isObject(head) {
		t.format = pb.Format_FORMAT_JSON
	}
	t.format = cmp.Or(t.format, pb.Format_FORMAT_LINES)
	t.stream = !bytes.HasPrefix(head, []byte("ARROW1"))
	if name := packedAs(head); name != "" {
		t.packed = Problemf("%s: is %s: convert it to text first", f.GetPath(), name)
	}
	table := t.format == pb.Format_FORMAT_CSV || t.format == pb.Format_FORMAT_JSON
	if isUTF16(head) && isText(s.Format) || table && isBareUTF16(head) {
		if f.Whole, t.packed = true, utf16Error(f.GetPath()); !s.options.AnyText {
			return t.packed
		}
	}
	if t.format == pb.Format_FORMAT_JSON {
		head, err = s.longJSONStart(f, head)
	}
	if t.look(head); t.document {
		s.anyDocument.Store(true)
	}
	return err
}

// longJSONStart extends the start of a JSON file whose first line is long.
func (s *sniffer) longJSONStart(f *pb.Fragment, head []byte) (_ []byte, err error) {
	text := func() []byte { return bytes.TrimSpace(bytes.TrimPrefix(head, bom)) }
	most := int64(peekSize)
	switch {
	case s.anyDocument.Load(): // all files are read as documents
	case bytes.HasPrefix(text(), []byte("[")): // an array is one record if another line follows it
		most += MaxRecordBytes(s.source)
	case f.GetSizeBytes() > MaxRecordBytes(s.source) || f.GetCompression() != pb.Compression_COMPRESSION_NONE:
		most = longPeekSize // objects must be documents if their line may be too long
	}
	for size := int64(peekSize); size < most && int64(len(head)) == size && bytes.IndexByte(text(), '\n') < 0; {
		size = min(most, max(8*size, longPeekSize))
		head, err = s.start(f, nil, size)
	}
	return head, err
}

// look notes what the start of a text shows.
func (t *traits) look(head []byte) {
	switch t.format {
	case pb.Format_FORMAT_CSV:
		t.first = firstLine(head)
	case pb.Format_FORMAT_JSON:
		t.document = reader.IsDocuments(head)
	}
}

// open opens a fragment's file. It measures a file from ListNames, and checks any other.
func (s *sniffer) open(f *pb.Fragment) (File, error) {
	if f.GetExtent() > 0 {
		return openChecked(f, s.options)
	}
	file, err := s.options.open(f.GetPath())
	if err != nil {
		return nil, openError(f, err)
	}
	info, err := file.Stat()
	if err != nil {
		file.Close()
		return nil, openError(f, err)
	}
	measure(f, info)
	return file, nil
}

// start sets a file's compression, and returns size bytes of its content, decompressed and in UTF-8.
// They may be in the buffer.
func (s *sniffer) start(f *pb.Fragment, buffer []byte, size int64) ([]byte, error) {
	file, err := s.open(f)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	stored := int(min(size, f.GetSizeBytes()))
	head := slices.Grow(buffer[:0], stored)[:stored]
	if n, err := file.ReadAt(head, 0); n < len(head) {
		return nil, unreadable(f.GetPath(), err)
	}
	found := compressionOf(head)
	if named, _ := api.CompressionOf(f.GetPath()); found == pb.Compression_COMPRESSION_NONE && len(head) > 0 {
		found = cmp.Or(named, found) // reading will say what is wrong with the file
	}
	if f.Compression = cmp.Or(s.source.GetCompression(), found); f.Compression == pb.Compression_COMPRESSION_NONE && !encoded(s.source) {
		return head, nil
	}
	content, err := openCompressed(f, s.options)
	if err != nil {
		return nil, err
	}
	defer content.Close()
	text, err := Decoded(content, s.source)
	if err != nil {
		return nil, err
	}
	return io.ReadAll(io.LimitReader(text, size))
}

// firstLine returns the first line if head has all of it, and otherwise "".
func firstLine(head []byte) string {
	line, _, found := strings.Cut(string(bytes.TrimPrefix(head, bom)), "\n")
	if !found && len(head) == peekSize {
		return ""
	}
	return strings.Clone(strings.TrimSuffix(line, "\r"))
}

// agree settles on one format for all files, and refuses what no reader can do. Empty files have
// no vote.
func (s *sniffer) agree() error {
	if len(s.fragments) == 0 {
		s.Format = cmp.Or(s.Format, pb.Format_FORMAT_LINES)
		return nil
	}
	leader := max(slices.IndexFunc(s.fragments, hasContent), 0)
	s.Format = s.traits[leader].format
	for i, f := range s.fragments {
		switch inline := f.GetUnit() == pb.Unit_UNIT_RECORDS; {
		case s.traits[i].format != s.Format && hasContent(f):
			return Problemf("%s: is %s, but %s is %s: name files of one format, or set --format",
				s.fragments[leader].GetPath(), formatName(s.Format), f.GetPath(), formatName(s.traits[i].format))
		case inline && !isText(s.Format):
			return Problemf("source: inline records are text")
		case s.Format == pb.Format_FORMAT_PARQUET && f.GetCompression() != pb.Compression_COMPRESSION_NONE:
			return Problemf("%s: Parquet is read from plain files only: decompress it first", f.GetPath())
		}
	}
	if s.source.GetCsv() != nil && s.Format != pb.Format_FORMAT_CSV {
		return Problemf("%s: is read as %s, but the job has CSV options: remove them, or set the job's source.format to csv", s.fragments[0].GetPath(), formatName(s.Format))
	}
	return nil
}

// hasContent reports whether a fragment is anything but an empty file.
func hasContent(f *pb.Fragment) bool {
	return f.GetUnit() != pb.Unit_UNIT_BYTES || f.GetSizeBytes() > 0
}

// formatName returns a format's name for messages.
func formatName(f pb.Format) string {
	names := map[pb.Format]string{pb.Format_FORMAT_CSV: "CSV", pb.Format_FORMAT_JSON: "JSON", pb.Format_FORMAT_PARQUET: "Parquet", pb.Format_FORMAT_ARROW: "Arrow"}
	return cmp.Or(names[f], "text lines")
}
