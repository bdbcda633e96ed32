package source

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// TypeInferenceBytes is how much of a source is read to detect the types of its columns.
const TypeInferenceBytes = 2 << 20

// SniffResult describes the files of a source.
type SniffResult struct {
	// Format is the format of all files. It is never unspecified.
	Format pb.Format
	// SuggestedFormat is JSON or CSV if the files are read as lines only because of their names, although their content
	// looks like that format. Otherwise it is unspecified. SuggestedFormatFile names the first such file. Both are used
	// only for advice.
	SuggestedFormat     pb.Format
	SuggestedFormatFile string
	// Columns is nil for a format whose types are guessed.
	Columns []*workpb.Column
	// HasJSONDocuments is true if the files are JSON that doesn't have one record per line. Such files can't be cut into
	// batches.
	HasJSONDocuments bool
	// CSVFirstLines has the first line of each CSV file. An entry is empty if the line is long, or the file has no
	// line.
	CSVFirstLines []string
	// FileSchemas lists the distinct sets of columns that the files have, in the order of the files. It is set only for
	// formats that store a schema.
	FileSchemas []*FileSchema
	// HasMixedSchemas is true if a column is missing from one of the FileSchemas, or if its type differs between them.
	HasMixedSchemas bool
	// UnparsableErr is set if one of the files can be read only by a user's program, as is the case for an archive. The
	// error explains why. It is nil if there is no such file.
	UnparsableErr error
	// UnsupportedArchive describes the first file that Millrace can't unpack. It is nil if there is no such file.
	UnsupportedArchive *UnsupportedArchive

	columnRangesByPath map[string][]columnRange // see ColumnMinMax
}

// sniffBytes is how many bytes of each file are read to detect its format.
const sniffBytes = 4 << 10

// longLineSniffBytes replaces sniffBytes for JSON that begins with a long line of objects.
const longLineSniffBytes = 256 << 10

// Sniff detects the format of a source's files, which must all have the same format. It completes each fragment:
// its compression, unit, extent, and whether it must stay whole.
//
// A binary format is detected by the first bytes. A text format is detected by the extension, or else by
// DetectTextFormat.
func Sniff(ctx context.Context, src *pb.Source, fragments []*workpb.Fragment, o Options) (*SniffResult, error) {
	switch src.GetFormat() {
	case pb.Format_FORMAT_FILES:
		return sniffFilesFormat(ctx, fragments, o)
	case pb.Format_FORMAT_WEBDATASET:
		return sniffWebDataset(ctx, src, fragments, o)
	}

	s := &sniffer{ctx: ctx, source: src, fragments: fragments, options: o, fileTraits: make([]fileTraits, len(fragments))}
	s.totalBytes = TotalBytes(fragments)
	s.Format = src.GetFormat()
	if src.GetRecordStart() != "" {
		s.Format = pb.Format_FORMAT_LINES
	}

	// Examine each file on its own, and then reconcile the results into one format.
	if err := s.sniffAllFiles(); err != nil {
		return nil, err
	}
	s.UnparsableErr = s.checkNotInLakeTable()
	for _, t := range s.fileTraits {
		s.UnparsableErr = cmp.Or(s.UnparsableErr, t.unparsableErr)
		s.UnsupportedArchive = cmp.Or(s.UnsupportedArchive, t.unsupportedArchive)
	}
	s.treatRotatedLogsAsLines()
	s.unifyGuessedFormats()
	if err := s.chooseCommonFormat(); err != nil {
		return nil, err
	}

	s.CSVFirstLines = make([]string, len(fragments))
	for i, t := range s.fileTraits {
		s.HasJSONDocuments = s.HasJSONDocuments || t.isJSONDocument
		s.CSVFirstLines[i] = t.firstLine
		if s.SuggestedFormat == pb.Format_FORMAT_UNSPECIFIED && t.suggestedFormat != pb.Format_FORMAT_UNSPECIFIED {
			s.SuggestedFormat = t.suggestedFormat
			s.SuggestedFormatFile = fragments[i].GetName()
		}
	}

	for i, f := range fragments {
		// The reader converts the line ends of a numbered file, which it reads from the start.
		if s.fileTraits[i].endsLinesInCR && s.Format != pb.Format_FORMAT_CSV {
			f.Numbered = true
			f.Whole = true
		}
		// An archive member with a checksum must stay whole, because only a sequential read can verify the
		// checksum.
		hasChecksum := f.Member != nil && f.Member.Crc32 != nil
		f.Whole = f.Whole || f.Compression != pb.Compression_COMPRESSION_NONE || hasChecksum || needsTranscoding(src) || s.HasJSONDocuments
		// Binary files get no section: they are also read directly by their path, and must not grow.
		if formats.Lookup(s.Format).IsBinary() {
			f.Section = nil
		}
	}

	switch {
	case s.Format == pb.Format_FORMAT_LINES:
		s.Columns = format.LineColumns()
	case formats.Lookup(s.Format).IsBinary():
		if s.UnparsableErr != nil {
			return nil, s.UnparsableErr
		}
		if err := formats.Lookup(s.Format).Driver.CheckLinked(); err != nil {
			return nil, err
		}
		return &s.SniffResult, s.readFileSchemas()
	}
	return &s.SniffResult, nil
}

// sniffer holds the state of one call to Sniff. Files are examined concurrently, and each goroutine writes only its own
// file's fragment and traits. Until chooseCommonFormat has run, Format is the format that the user specified, if any.
type sniffer struct {
	SniffResult
	ctx         context.Context
	source      *pb.Source
	fragments   []*workpb.Fragment
	totalBytes  int64 // the size of all fragments
	options     Options
	fileTraits  []fileTraits // one for each fragment
	schemaCache sync.Map     // *FileSchema values, keyed by description and by the hash of a Parquet footer

	hasSeenJSONDocument atomic.Bool // at least one file holds JSON documents; see SniffResult.HasJSONDocuments
}

// fileTraits holds what was learned about one file from its name and its first bytes.
type fileTraits struct {
	format             pb.Format
	suggestedFormat    pb.Format // see SniffResult.SuggestedFormat
	isFormatGuessed    bool      // the format (CSV or lines) was guessed from the content alone
	fieldsPerLine      int       // set if the file is guessed to be lines but may be a table
	firstLine          string    // see SniffResult.CSVFirstLines
	hasSeekableBlocks  bool      // see format.Codec.IsSplittable
	isJSONDocument     bool      // see SniffResult.HasJSONDocuments
	endsLinesInCR      bool      // see textreader.EndsLinesInCR; false for a file that is named as CSV
	unparsableErr      error     // see SniffResult.UnparsableErr
	unsupportedArchive *UnsupportedArchive

	rangeIndex *rangeIndex // nil unless pandas' metadata declares one

	columnRanges []columnRange // see SniffResult.ColumnMinMax
	avroSchema   string        // empty for other formats
}

// sniffFile reads the first bytes of file i, and records the file's traits.
func (s *sniffer) sniffFile(i int) error {
	f := s.fragments[i]
	t := &s.fileTraits[i]
	f.Assumed = false
	if f.GetUnit() == workpb.Unit_UNIT_RECORDS {
		t.format = cmp.Or(s.Format, jobspec.DetectInlineFormat(s.source.GetRecords()))
		t.setFromTextPrefix([]byte(strings.Join(s.source.GetRecords(), "\n")))
		return nil
	}
	if s.isRemoteParquetFile(f) {
		t.format = pb.Format_FORMAT_PARQUET
		f.Compression = pb.Compression_COMPRESSION_NONE
		return nil
	}

	buffer := initialReadBufferPool.Get().(*[initialReadBytes]byte)
	defer initialReadBufferPool.Put(buffer)
	head, err := s.readContentPrefix(f, buffer[:], sniffBytes, true)
	if err != nil {
		return err
	}

	// The user's choice takes precedence over magic bytes, and these take precedence over the extension.
	binary := detectBinaryFormat(head)
	t.unparsableErr = checkSupportedFormat(f, head)
	t.unsupportedArchive = detectUnsupportedArchive(f, head)
	t.format = cmp.Or(s.Format, binary, FormatByExtension(f.GetPath()))
	if hasBlocks := format.LookupCodec(t.format).IsSplittable; hasBlocks != nil {
		t.hasSeekableBlocks = hasBlocks(head)
	}
	if binary != pb.Format_FORMAT_UNSPECIFIED && s.Format != pb.Format_FORMAT_UNSPECIFIED && s.Format != binary {
		option := "--format, which is for the input; --output-format is for the result"
		if s.source.GetRecordStart() != "" {
			option = "--record-start, which is for lines"
		}
		t.unparsableErr = InputErrorf("%s: is %s, and not %s: leave out %s", f.GetPath(), formats.Lookup(binary).DisplayName, formats.Lookup(s.Format).DisplayName, option)
	}

	// Magic bytes were matched against the raw content, but the remaining checks need UTF-8 text.
	mark := findWideMark(head)
	switch {
	case mark == nil || needsTranscoding(s.source) || formats.Lookup(t.format).IsBinary():
	case s.options.KeepsOwnBytes:
		f.Whole = true
		t.unparsableErr = mark.undecodedError(f)
	default:
		f.Whole = true
		f.Numbered = true
	}
	if f.Numbered || needsTranscoding(s.source) {
		if head, err = s.readContentPrefix(f, buffer[:], sniffBytes, false); err != nil {
			return err
		}
	}

	return s.sniffText(f, t, head, i < MaxSampledFiles)
}

// sniffText completes a file's traits from its first bytes, which are UTF-8 if the file is text.
func (s *sniffer) sniffText(f *workpb.Fragment, t *fileTraits, head []byte, isSampled bool) (err error) {
	t.endsLinesInCR, err = s.detectCarriageReturns(f, t, head)
	if err != nil {
		return err
	}

	if t.format == pb.Format_FORMAT_UNSPECIFIED {
		if err := s.guessFormatFromContent(f, t, head); err != nil {
			return err
		}
	} else if namedLines := t.format == pb.Format_FORMAT_LINES && s.Format != t.format; namedLines && isSampled {
		t.suggestedFormat = suggestFormatForLines(head)
	}

	if formats.Lookup(t.format).IsText && s.source.GetEncoding() == "" && hasNULInFirstLine(head) {
		f.Whole = f.Whole || t.format != pb.Format_FORMAT_LINES
		if !s.options.KeepsOwnBytes || t.format == pb.Format_FORMAT_CSV { // even for a program, a CSV header is parsed
			t.unparsableErr = cmp.Or(t.unparsableErr, InputErrorf("%s: %w", f.GetPath(), ErrNULInFirstRecord))
		}
	}

	if t.format == pb.Format_FORMAT_JSON {
		head, err = s.extendJSONPrefix(f, head)
	}
	if t.endsLinesInCR {
		head = textreader.WithLineFeeds(head)
	}
	t.setFromTextPrefix(head)
	if t.isJSONDocument {
		s.hasSeenJSONDocument.Store(true)
	}
	return err
}

// detectCarriageReturns reports whether a file's lines end in carriage returns that the reader must convert. It reads
// beyond head only if head has no line feed.
func (s *sniffer) detectCarriageReturns(f *workpb.Fragment, t *fileTraits, head []byte) (bool, error) {
	mayBeLines := t.format == pb.Format_FORMAT_UNSPECIFIED || t.format == pb.Format_FORMAT_LINES
	// JSON with a long first line is read as documents, in which line ends don't matter.
	isJSON := t.format == pb.Format_FORMAT_JSON && bytes.IndexByte(head, '\r') >= 0
	switch {
	case s.options.KeepsOwnBytes, !mayBeLines && !isJSON, bytes.ContainsAny(head, "\n\x00"):
		return false, nil
	case len(head) < sniffBytes:
		return textreader.EndsLinesInCR(head), nil
	}

	// Try a short prefix first, because most long lines end within it.
	for _, size := range []int64{longLineSniffBytes, MaxRecordBytes(s.source) + 2} {
		text, err := s.readContentPrefix(f, nil, size, false)
		if err != nil || bytes.ContainsAny(text, "\n\x00") {
			return false, err
		}
		head = text
		if int64(len(text)) < size {
			break
		}
	}
	return textreader.EndsLinesInCR(head), nil
}

// ErrNULInFirstRecord means that a text file can't be parsed unless the job names its encoding.
var ErrNULInFirstRecord = errors.New("has NUL bytes in its first record: name its encoding, " +
	"as in --encoding utf-16le or utf-16be, or keep the NUL bytes with --encoding utf-8")

// hasNULInFirstLine ignores empty lines and leading NUL bytes, which remain when a log is truncated under its writer. It
// includes the byte after the line, which in UTF-16LE is the second half of the line end.
func hasNULInFirstLine(head []byte) bool {
	text := bytes.TrimLeft(head, "\x00\r\n")
	end := bytes.IndexAny(text, "\x00\r\n")
	return end >= 0 && bytes.IndexByte(text[end:min(end+2, len(text))], 0) >= 0
}

// guessFormatFromContent detects a file's format from its content. It is used when the file's name doesn't show the
// format.
func (s *sniffer) guessFormatFromContent(f *workpb.Fragment, t *fileTraits, head []byte) (err error) {
	asLines := s.options.PreferLinesFormat
	if t.unparsableErr == nil && IsBinary(head) {
		t.unparsableErr = InputErrorf("%s: is binary data of an unknown format: %s; if it is text, set --format", f.GetPath(), convertAdvice)
	}
	if hasTooFewLinesToSniff(head) && !asLines && t.unparsableErr == nil && !startsWithJSONObjectLine(head) {
		if head, err = s.readContentPrefix(f, nil, longLineSniffBytes, false); err != nil {
			return err
		}
	}

	t.format = DetectTextFormat(head, asLines)
	t.firstLine = firstLine(head)
	// Hints from the job override a guess between CSV and lines. Without any, unifyGuessedFormats may revise the guess.
	switch needsColumns := s.source.GetCsv() != nil || s.source.GetTypes() != "" || s.source.GetAllText(); {
	case t.format == pb.Format_FORMAT_JSON:
	case needsColumns:
		t.format = pb.Format_FORMAT_CSV
	case s.options.PreviousRunFormat == pb.Format_FORMAT_CSV, s.options.PreviousRunFormat == pb.Format_FORMAT_LINES:
		t.format = s.options.PreviousRunFormat
	case s.options.UsesPositionalColumns && strings.ContainsAny(t.firstLine, ",\t;"):
		t.format = pb.Format_FORMAT_CSV
	default:
		t.isFormatGuessed = true
	}
	if t.isFormatGuessed && t.format == pb.Format_FORMAT_LINES && !asLines && f == s.fragments[0] {
		t.fieldsPerLine = headerlessFieldCount(head)
	}
	return nil
}

// unifyGuessedFormats chooses one format for all files that were guessed to be CSV or lines. It chooses CSV only if two
// conditions hold. Each of these files looks like a table, or has the same first line as a file that does. And no
// other file is known to have the format "lines".
func (s *sniffer) unifyGuessedFormats() {
	first := slices.IndexFunc(s.fileTraits, func(t fileTraits) bool { return t.isFormatGuessed })
	if first < 0 {
		return
	}
	headers := map[string]bool{}
	format := pb.Format_FORMAT_LINES
	for _, t := range s.fileTraits {
		if t.format == pb.Format_FORMAT_CSV {
			headers[t.firstLine] = true
			format = pb.Format_FORMAT_CSV
		}
	}
	for i, t := range s.fileTraits {
		if t.format == pb.Format_FORMAT_LINES && isNonEmpty(s.fragments[i]) && !(t.isFormatGuessed && headers[t.firstLine]) {
			format = pb.Format_FORMAT_LINES
		}
	}

	for i := range s.fileTraits {
		if s.fileTraits[i].isFormatGuessed {
			s.fileTraits[i].format = format
		}
	}

	switch name, fields := s.fragments[first].GetName(), s.fileTraits[first].fieldsPerLine; {
	case s.options.OnNote == nil:
	case format == pb.Format_FORMAT_CSV && isNonEmpty(s.fragments[first]):
		s.options.OnNote(note.GuessedCSV.New("file", name, "table", s.options.TableNameForHints))
	case fields > 0:
		s.options.OnNote(note.GuessedLines.New("file", name, "fields", fmt.Sprint(fields), "table", s.options.TableNameForHints))
	}
}

// checkNotInLakeTable calls CheckNotInLakeTable with the Parquet and Avro files. It skips uploaded files, because the
// client has checked them.
func (s *sniffer) checkNotInLakeTable() error {
	var files []*workpb.Fragment
	for i, t := range s.fileTraits {
		if IsLakeFileFormat(t.format) && !s.options.hasUploadedInputs() && s.fragments[i].GetMember() == nil {
			files = append(files, s.fragments[i])
		}
	}
	return CheckNotInLakeTable(s.source, files, s.options.Roots)
}

// extendJSONPrefix reads more of a JSON file if its first line doesn't end within head. It returns the extended head.
func (s *sniffer) extendJSONPrefix(f *workpb.Fragment, head []byte) (_ []byte, err error) {
	maxBytes := int64(sniffBytes)
	switch {
	case s.hasSeenJSONDocument.Load(): // no need to read more: all files are already read as documents
	case bytes.HasPrefix(bytes.TrimSpace(head), []byte("[")): // read the whole first line: if another follows, each array is one record
		maxBytes += MaxRecordBytes(s.source)
	case f.GetSizeBytes() > MaxRecordBytes(s.source) || f.GetCompression() != pb.Compression_COMPRESSION_NONE:
		// Read on to see whether the line is very long. If it may exceed the record limit, the file must be read
		// as documents.
		maxBytes = longLineSniffBytes
	}

	// Read ever longer prefixes, until one contains a line end, the file ends, or the limit is reached.
	for size := int64(sniffBytes); size < maxBytes && int64(len(head)) == size && bytes.IndexByte(bytes.TrimSpace(head), '\n') < 0; {
		size = min(maxBytes, max(8*size, longLineSniffBytes))
		head, err = s.readContentPrefix(f, nil, size, false)
	}
	return head, err
}

// setFromTextPrefix sets the traits that can be derived from the first bytes of a text.
func (t *fileTraits) setFromTextPrefix(head []byte) {
	switch t.format {
	case pb.Format_FORMAT_CSV:
		t.firstLine = firstLine(head)
	case pb.Format_FORMAT_JSON:
		t.isJSONDocument = textreader.IsMultilineJSON(head)
	}
}

// openAndStat opens a fragment's file. If the fragment comes from ListWithoutStats, it fills in the size and time.
// Otherwise it checks that the file is unchanged.
func (s *sniffer) openAndStat(f *workpb.Fragment) (File, error) {
	if f.GetExtent() > 0 {
		return openIfUnchanged(s.ctx, f, s.options)
	}
	file, err := s.options.openFragment(s.ctx, f)
	if err != nil {
		return nil, wrapOpenError(f, err)
	}
	if section, ok := file.(sectionFile); ok { // a section would report the planned size, which is still unknown
		file = section.File
	}
	info, err := file.Stat()
	if err != nil {
		file.Close()
		return nil, wrapOpenError(f, err)
	}
	setFileStats(f, info)
	return file, nil
}

// readContentPrefix detects and sets a file's compression, and returns up to size bytes from the beginning of its
// decompressed content, after any byte order mark of UTF-8. Unless raw is set, the bytes are converted to UTF-8. The
// result may share memory with buffer.
func (s *sniffer) readContentPrefix(f *workpb.Fragment, buffer []byte, size int64, raw bool) ([]byte, error) {
	f = withSkippedBytesIncluded(f) // peek at the file's real start: a section's first record may look like another format
	file, err := s.openAndStat(f)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	sizeWithMark := size + int64(len(bom.UTF8))
	var head []byte
	if raw || !jobspec.IsCompressed(f.GetCompression()) { // otherwise, only the decompressor needs the stored bytes
		stored := int(min(sizeWithMark, f.GetSizeBytes()))
		head = slices.Grow(buffer[:0], stored)[:stored]
		if n, err := file.ReadAt(head, 0); n < len(head) {
			return nil, cmp.Or(checkUnchanged(file, f), unreadablePathError(f.GetPath(), err))
		}

		found := detectCompression(head)
		named, _ := jobspec.CutCompressionSuffix(location.WithoutQuery(f.GetPath()))
		if found == pb.Compression_COMPRESSION_NONE && len(head) > 0 {
			found = cmp.Or(named, found) // trust the name over the content; reading will then report the mismatch
		}
		f.Compression = cmp.Or(s.source.GetCompression(), found)
	}

	decodes := !raw && (f.Numbered || needsTranscoding(s.source))
	if f.Compression != pb.Compression_COMPRESSION_NONE || decodes {
		content, err := openDecompressor(s.ctx, f, s.options)
		if err != nil {
			return nil, err
		}
		defer content.Close()
		text := io.Reader(content)
		if decodes {
			if text, err = decodeFile(content, s.source, f); err != nil {
				return nil, err
			}
		}
		if head, err = io.ReadAll(io.LimitReader(text, sizeWithMark)); err != nil {
			return nil, err
		}
	}
	head = bom.Trim(head)
	return head[:min(int64(len(head)), size)], nil
}

// firstLine returns the first line if head has all of it, and otherwise "".
func firstLine(head []byte) string {
	line, _, found := strings.Cut(string(head), "\n")
	if !found && len(head) == sniffBytes {
		return ""
	}
	return strings.Clone(strings.TrimSuffix(line, "\r"))
}

// chooseCommonFormat chooses one format for all files, and refuses files that no reader can handle. Empty files are
// ignored.
func (s *sniffer) chooseCommonFormat() error {
	if len(s.fragments) == 0 {
		s.Format = cmp.Or(s.Format, pb.Format_FORMAT_LINES)
		return nil
	}

	firstNonEmpty := max(slices.IndexFunc(s.fragments, isNonEmpty), 0)
	s.Format = s.fileTraits[firstNonEmpty].format
	for i, f := range s.fragments {
		switch inline := f.GetUnit() == workpb.Unit_UNIT_RECORDS; {
		case s.fileTraits[i].format != s.Format && isNonEmpty(f) && s.UnparsableErr != nil && !s.options.PreferLinesFormat:
			return s.UnparsableErr
		case s.fileTraits[i].format != s.Format && isNonEmpty(f):
			return InputErrorf("%s: is %s, but %s is %s: name files of one format, or set --format%s",
				s.fragments[firstNonEmpty].GetPath(),
				formats.Lookup(s.Format).DisplayName,
				f.GetPath(),
				formats.Lookup(s.fileTraits[i].format).DisplayName,
				memberSelectionHint(f))
		case inline && formats.Lookup(s.Format).IsBinary():
			return InputErrorf("source: inline records are text, so they can't be read in a binary format: choose a text format")
		case !formats.Lookup(s.Format).CanReadCompressed && f.GetCompression() != pb.Compression_COMPRESSION_NONE:
			return InputErrorf("%s: %s is read from plain files only: decompress it first", f.GetPath(), formats.Lookup(s.Format).DisplayName)
		}
	}

	if s.source.GetCsv() != nil && s.Format != pb.Format_FORMAT_CSV {
		return InputErrorf("%s: is read as %s, but the job has CSV options: remove them, or set the job's source.format to csv", s.fragments[0].GetPath(), formats.Lookup(s.Format).DisplayName)
	}
	return nil
}

// isNonEmpty reports whether a fragment is anything but an empty file.
func isNonEmpty(f *workpb.Fragment) bool {
	return f.GetUnit() != workpb.Unit_UNIT_BYTES || f.GetSizeBytes() > 0
}
