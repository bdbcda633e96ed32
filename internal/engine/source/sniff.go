package source

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// SampleBytes is how much of a source is read to detect the types of its columns.
const SampleBytes = 2 << 20

// Sniffed describes the files of a source.
type Sniffed struct {
	// Format is the format of all files. It is never unspecified.
	Format pb.Format
	// Inner is JSON or CSV if the files are lines only by their names, and look like that format. Otherwise it is
	// unspecified. InnerFile names the first file that looks so. Both serve only for advice.
	Inner     pb.Format
	InnerFile string
	// Columns is nil for a format whose types are guessed.
	Columns []*workpb.Column
	// Documents is true if the files are JSON that doesn't have one record per line. Such files can't be cut into
	// batches.
	Documents bool
	// FirstLines has the first line of each CSV file. An entry is empty if the line is long, or the file has no
	// line.
	FirstLines []string
	// Shapes lists the distinct sets of columns that the files have, in the order of the files. It is set only for
	// formats that store a schema.
	Shapes []*Shape
	// Mixed is true if a column is missing from one of the shapes, or if its type differs between shapes.
	Mixed bool
	// Packed is set if one of the files can be read only by a user's program, as is the case for an archive. The
	// error explains why. It is nil if there is no such file.
	Packed error
	// Archive describes the first file that Millrace can't unpack. It is nil if there is no such file.
	Archive *Archive

	rangesByPath map[string][]columnRange // see ValueRange
}

// peekSize is how many bytes of each file are read to detect its format.
const peekSize = 4 << 10

// longPeekSize replaces peekSize for JSON that begins with a long line of objects.
const longPeekSize = 256 << 10

// Sniff detects the format of a source's files, which must all have the same format. It completes each fragment:
// its compression, unit, extent, and whether it must stay whole.
//
// A binary format is detected by the first bytes. A text format is detected by the extension, or else by
// FormatOfText.
func Sniff(ctx context.Context, src *pb.Source, fragments []*workpb.Fragment, o Options) (*Sniffed, error) {
	switch src.GetFormat() {
	case pb.Format_FORMAT_FILES:
		return sniffFiles(ctx, fragments, o)
	case pb.Format_FORMAT_WEBDATASET:
		return sniffShards(ctx, src, fragments, o)
	}
	s := &sniffer{ctx: ctx, source: src, fragments: fragments, options: o, traits: make([]traits, len(fragments))}
	s.bytes = TotalBytes(fragments)
	s.Format = src.GetFormat()
	if src.GetRecordStart() != "" {
		s.Format = pb.Format_FORMAT_LINES
	}
	if err := s.peekAll(); err != nil {
		return nil, err
	}
	s.Packed = s.lakeProblem()
	for _, t := range s.traits {
		s.Packed = cmp.Or(s.Packed, t.packed)
		s.Archive = cmp.Or(s.Archive, t.archive)
	}
	s.settleRotated()
	s.settleGuesses()
	if err := s.agree(); err != nil {
		return nil, err
	}
	s.FirstLines = make([]string, len(fragments))
	for i, t := range s.traits {
		s.Documents = s.Documents || t.document
		s.FirstLines[i] = t.first
		if s.Inner == pb.Format_FORMAT_UNSPECIFIED && t.inner != pb.Format_FORMAT_UNSPECIFIED {
			s.Inner = t.inner
			s.InnerFile = fragments[i].GetName()
		}
	}
	for _, f := range fragments {
		// An archive member with a checksum must stay whole, because only a sequential read can verify the
		// checksum.
		hasChecksum := f.Member != nil && f.Member.Crc32 != nil
		f.Whole = f.Whole || f.Compression != pb.Compression_COMPRESSION_NONE || hasChecksum || encoded(src) || s.Documents
		// Binary files get no section: they are also read directly by their path, and must not grow.
		if formats.Of(s.Format).Binary() {
			f.Section = nil
		}
	}
	if s.Format == pb.Format_FORMAT_LINES {
		s.Columns = format.LineColumns()
	} else if formats.Of(s.Format).Binary() && s.Packed != nil {
		return nil, s.Packed
	} else if formats.Of(s.Format).Binary() {
		return &s.Sniffed, s.readShapes()
	}
	return &s.Sniffed, nil
}

type sniffer struct {
	Sniffed
	ctx       context.Context
	source    *pb.Source
	fragments []*workpb.Fragment
	bytes     int64 // the size of all fragments
	options   Options
	traits    []traits // one for each fragment
	shapes    sync.Map // *Shape values, keyed by description and by the hash of a Parquet footer

	anyDocument atomic.Bool // at least one file holds JSON documents; see Sniffed.Documents
}

// traits holds what was learned about one file from its name and its first bytes.
type traits struct {
	format   pb.Format
	inner    pb.Format // see Sniffed.Inner
	guessed  bool      // the format (CSV or lines) was guessed from the content alone
	fields   int       // fields per line, if the file is guessed to be lines but may be a table
	first    string    // see Sniffed.FirstLines
	blocks   bool      // see format.Codec.HasBlocks
	document bool      // see Sniffed.Documents
	packed   error     // see Sniffed.Packed
	archive  *Archive

	oldTimes     []string // the columns whose values may differ in Spark's old calendar
	rangeIndexes []string // see rangeIndexesIn

	ranges     []columnRange // see Sniffed.ValueRange
	avroSchema string        // empty for other formats
}

// peek reads the first bytes of file i, and records the file's traits.
func (s *sniffer) peek(i int) error {
	f := s.fragments[i]
	t := &s.traits[i]
	f.Assumed = false
	if f.GetUnit() == workpb.Unit_UNIT_RECORDS {
		t.format = cmp.Or(s.Format, pb.Format_FORMAT_LINES)
		t.look([]byte(strings.Join(s.source.GetRecords(), "\n")))
		return nil
	}
	if s.isParquetObject(f) {
		t.format = pb.Format_FORMAT_PARQUET
		f.Compression = pb.Compression_COMPRESSION_NONE
		return nil
	}
	buffer := heads.Get().(*[headSize]byte)
	defer heads.Put(buffer)
	head, err := s.start(f, buffer[:], peekSize, true)
	if err != nil {
		return err
	}
	binary := binaryFormat(head)
	t.packed, t.archive = foreignProblem(f, head), archiveOf(f, head)
	t.format = cmp.Or(s.Format, binary, FormatCalled(f.GetPath()))
	if hasBlocks := format.CodecOf(t.format).HasBlocks; hasBlocks != nil {
		t.blocks = hasBlocks(head)
	}
	if binary != pb.Format_FORMAT_UNSPECIFIED && s.Format != pb.Format_FORMAT_UNSPECIFIED && s.Format != binary {
		option := "--format, which is for the input; --output-format is for the result"
		if s.source.GetRecordStart() != "" {
			option = "--record-start, which is for lines"
		}
		t.packed = Problemf("%s: is %s, and not %s: leave out %s", f.GetPath(), formats.Of(binary).Title, formats.Of(s.Format).Title, option)
	}
	if encoded(s.source) {
		if head, err = s.start(f, buffer[:], peekSize, false); err != nil {
			return err
		}
	}
	if t.format == pb.Format_FORMAT_UNSPECIFIED {
		if err := s.guess(f, t, head); err != nil {
			return err
		}
	} else if namedLines := t.format == pb.Format_FORMAT_LINES && s.Format != t.format; namedLines && i < SampleFiles {
		t.inner = innerFormat(head)
	}
	table := formats.Of(t.format).Types == formats.Guessed
	if isUTF16(head) && !formats.Of(s.Format).Binary() || table && isBareUTF16(head) {
		f.Whole = true
		t.packed = utf16Error(f.GetPath())
		if !s.options.AnyText {
			return t.packed
		}
	}
	if t.format == pb.Format_FORMAT_JSON {
		head, err = s.longJSONStart(f, head)
	}
	t.look(head)
	if t.document {
		s.anyDocument.Store(true)
	}
	return err
}

// guess detects a file's format from its content. It is used when the file's name doesn't show the format.
func (s *sniffer) guess(f *workpb.Fragment, t *traits, head []byte) (err error) {
	asLines := s.options.AsLines
	if t.packed == nil && IsBinary(head) {
		t.packed = Problemf("%s: is binary data of an unknown format: %s; if it is text, set --format", f.GetPath(), convertAdvice)
	}
	if isWide(head) && !asLines && t.packed == nil && !isObject(head) {
		if head, err = s.start(f, nil, longPeekSize, false); err != nil {
			return err
		}
	}
	t.format = FormatOfText(head, asLines)
	t.first = firstLine(head)
	switch needsColumns := s.source.GetCsv() != nil || s.source.GetTypes() != "" || s.source.GetAllText(); {
	case t.format == pb.Format_FORMAT_JSON:
	case needsColumns:
		t.format = pb.Format_FORMAT_CSV
	case s.options.EarlierFormat == pb.Format_FORMAT_CSV, s.options.EarlierFormat == pb.Format_FORMAT_LINES:
		t.format = s.options.EarlierFormat
	case s.options.NumbersColumns && strings.ContainsAny(t.first, ",\t;"):
		t.format = pb.Format_FORMAT_CSV
	default:
		t.guessed = true
	}
	if t.guessed && t.format == pb.Format_FORMAT_LINES && !asLines && f == s.fragments[0] {
		t.fields = tableFields(head)
	}
	return nil
}

// settleGuesses chooses one format for all files that were guessed to be CSV or lines. It chooses CSV only if two
// conditions hold. Each of these files looks like a table, or has the same first line as a file that does. And no
// other file is known to have the format "lines".
func (s *sniffer) settleGuesses() {
	first := slices.IndexFunc(s.traits, func(t traits) bool { return t.guessed })
	if first < 0 {
		return
	}
	headers := map[string]bool{}
	format := pb.Format_FORMAT_LINES
	for _, t := range s.traits {
		if t.format == pb.Format_FORMAT_CSV {
			headers[t.first] = true
			format = pb.Format_FORMAT_CSV
		}
	}
	for i, t := range s.traits {
		if t.format == pb.Format_FORMAT_LINES && hasContent(s.fragments[i]) && !(t.guessed && headers[t.first]) {
			format = pb.Format_FORMAT_LINES
		}
	}
	for i := range s.traits {
		if s.traits[i].guessed {
			s.traits[i].format = format
		}
	}
	switch name, fields := s.fragments[first].GetName(), s.traits[first].fields; {
	case s.options.Note == nil:
	case format == pb.Format_FORMAT_CSV && hasContent(s.fragments[first]):
		s.options.Note(note.GuessedCSV.New("file", name, "table", s.options.FlagTable))
	case fields > 0:
		s.options.Note(note.GuessedLines.New("file", name, "fields", fmt.Sprint(fields), "table", s.options.FlagTable))
	}
}

// lakeProblem calls LakeProblem with the Parquet and Avro files. It skips uploaded files, because the
// client has checked them.
func (s *sniffer) lakeProblem() error {
	var files []*workpb.Fragment
	for i, t := range s.traits {
		if MayBeInLake(t.format) && !s.options.uploaded() && s.fragments[i].GetMember() == nil {
			files = append(files, s.fragments[i])
		}
	}
	return LakeProblem(s.source, files, s.options.Roots)
}

// longJSONStart reads more of a JSON file if its first line doesn't end within head. It returns the extended head.
func (s *sniffer) longJSONStart(f *workpb.Fragment, head []byte) (_ []byte, err error) {
	text := func() []byte { return bytes.TrimSpace(bytes.TrimPrefix(head, bom)) }
	most := int64(peekSize)
	switch {
	case s.anyDocument.Load(): // no need to read more: all files are already read as documents
	case bytes.HasPrefix(text(), []byte("[")): // read the whole first line: if another follows, each array is one record
		most += MaxRecordBytes(s.source)
	case f.GetSizeBytes() > MaxRecordBytes(s.source) || f.GetCompression() != pb.Compression_COMPRESSION_NONE:
		// Read on to see whether the line is very long. If it may exceed the record limit, the file must be read
		// as documents.
		most = longPeekSize
	}
	for size := int64(peekSize); size < most && int64(len(head)) == size && bytes.IndexByte(text(), '\n') < 0; {
		size = min(most, max(8*size, longPeekSize))
		head, err = s.start(f, nil, size, false)
	}
	return head, err
}

// look sets the traits that can be derived from the first bytes of a text.
func (t *traits) look(head []byte) {
	switch t.format {
	case pb.Format_FORMAT_CSV:
		t.first = firstLine(head)
	case pb.Format_FORMAT_JSON:
		t.document = reader.IsDocuments(head)
	}
}

// open opens a fragment's file. If the fragment comes from ListNames, it has no size and time yet, so open fills
// them in. Otherwise open checks that the file is unchanged.
func (s *sniffer) open(f *workpb.Fragment) (File, error) {
	if f.GetExtent() > 0 {
		return openChecked(s.ctx, f, s.options)
	}
	file, err := s.options.open(s.ctx, f)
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

// start detects and sets a file's compression, and returns up to size bytes from the beginning of its decompressed
// content. Unless raw is set, the bytes are converted to UTF-8. The result may share memory with buffer.
func (s *sniffer) start(f *workpb.Fragment, buffer []byte, size int64, raw bool) ([]byte, error) {
	f = fromStart(f) // peek at the file's real start: a section's first record may look like another format
	file, err := s.open(f)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	stored := int(min(size, f.GetSizeBytes()))
	head := slices.Grow(buffer[:0], stored)[:stored]
	if n, err := file.ReadAt(head, 0); n < len(head) {
		return nil, cmp.Or(verify(file, f), unreadable(f.GetPath(), err))
	}
	found := compressionOf(head)
	if named, _ := jobspec.CompressionOf(location.WithoutQuery(f.GetPath())); found == pb.Compression_COMPRESSION_NONE && len(head) > 0 {
		found = cmp.Or(named, found) // trust the name over the content; reading will then report the mismatch
	}
	f.Compression = cmp.Or(s.source.GetCompression(), found)
	if f.Compression == pb.Compression_COMPRESSION_NONE && (raw || !encoded(s.source)) {
		return head, nil
	}
	content, err := openCompressed(s.ctx, f, s.options)
	if err != nil {
		return nil, err
	}
	defer content.Close()
	text := io.Reader(content)
	if !raw {
		if text, err = Decoded(content, s.source); err != nil {
			return nil, err
		}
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

// agree chooses one format for all files, and refuses files that no reader can handle. Empty files are ignored.
func (s *sniffer) agree() error {
	if len(s.fragments) == 0 {
		s.Format = cmp.Or(s.Format, pb.Format_FORMAT_LINES)
		return nil
	}
	leader := max(slices.IndexFunc(s.fragments, hasContent), 0)
	s.Format = s.traits[leader].format
	for i, f := range s.fragments {
		switch inline := f.GetUnit() == workpb.Unit_UNIT_RECORDS; {
		case s.traits[i].format != s.Format && hasContent(f) && s.Packed != nil && !s.options.AsLines:
			return s.Packed
		case s.traits[i].format != s.Format && hasContent(f):
			return Problemf("%s: is %s, but %s is %s: name files of one format, or set --format%s",
				s.fragments[leader].GetPath(),
				formats.Of(s.Format).Title,
				f.GetPath(),
				formats.Of(s.traits[i].format).Title,
				membersHint(f))
		case inline && formats.Of(s.Format).Binary():
			return Problemf("source: inline records are text")
		case !formats.Of(s.Format).ReadsCompressed && f.GetCompression() != pb.Compression_COMPRESSION_NONE:
			return Problemf("%s: %s is read from plain files only: decompress it first", f.GetPath(), formats.Of(s.Format).Title)
		}
	}
	if s.source.GetCsv() != nil && s.Format != pb.Format_FORMAT_CSV {
		return Problemf("%s: is read as %s, but the job has CSV options: remove them, or set the job's source.format to csv", s.fragments[0].GetPath(), formats.Of(s.Format).Title)
	}
	return nil
}

// hasContent reports whether a fragment is anything but an empty file.
func hasContent(f *workpb.Fragment) bool {
	return f.GetUnit() != workpb.Unit_UNIT_BYTES || f.GetSizeBytes() > 0
}
