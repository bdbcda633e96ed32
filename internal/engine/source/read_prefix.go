package source

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A text file such as a log may grow while a finite job reads it. The job then reads only the prefix of the file that
// it has planned, which is a section that skips nothing. Planning chooses the prefixes in these steps:
//
//  1. TolerateAppends lets Sniff read files that are growing.
//  2. Prefixes.Pin fingerprints the newest files. If a file has grown since it was listed, it is being written, so its
//     prefix ends after its last complete record.
//  3. Any other file may be finished, so all of it is read. If it ends inside a record, growth would change that
//     record, so Prefixes.ForbidGrowthInsideRecords makes growth an error again.
//  4. If such a file has grown by the end of planning, it is being written after all. Prefixes.RestartIfGrown reports
//     this, and planning starts over.

const (
	// maxGrowingFiles is how many of an input's files may grow. Each costs a fingerprint, so only the newest get one.
	maxGrowingFiles = 100
	// maxPrefixRestarts limits how often planning starts over because files have grown.
	maxPrefixRestarts = 3
)

// Prefixes holds the planned prefixes of one job's files, so that a job that names a file twice reads the same records
// both times. The zero value is ready for use. It is not safe for concurrent use.
type Prefixes struct {
	byPath       map[string]*prefix
	growingPaths map[string]bool // the files that grew during an earlier try at planning
	restartCount int
}

// prefix is the part of a file that a job reads.
type prefix struct {
	fragment *workpb.Fragment // the file's path and time, and the prefix's size and section
	tail     []byte           // the last protocol.FileTailBytes of the prefix
	// isCut means that the file was seen to grow, so the prefix ends after its last complete record. omitsRecord means
	// that an unfinished record followed.
	isCut, omitsRecord bool
	// mayEndInsideRecord means that the prefix must be chosen again if the file grows during planning.
	mayEndInsideRecord bool
}

// RecordEndFinder returns the offset after the last complete record of a file, or errors.ErrUnsupported if the file
// can't be read in part. It may modify the fragment.
type RecordEndFinder func(context.Context, *workpb.Fragment) (int64, error)

// TolerateAppends lets local files grow while they are sniffed. It detects no other change than a smaller size, so call
// Prefixes.Pin before the fragments are used for anything else.
func (o Options) TolerateAppends(files []*workpb.Fragment) {
	unverified := &workpb.Section{}
	for _, f := range files {
		if o.isLocalFile(f) {
			f.Section = unverified
		}
	}
}

// isLocalFile reports whether a fragment is a file on this machine, other than an upload or a member of an archive.
func (o Options) isLocalFile(f *workpb.Fragment) bool {
	return f.GetPath() != "" && f.GetMember() == nil && f.GetLake() == nil && !o.hasUploadedInputs() && !o.isRemote(f)
}

// mayBePlainText reports whether a fragment may be an uncompressed text file, judging by what is known without
// reading it.
func mayBePlainText(f *workpb.Fragment) bool {
	_, plainPath := jobspec.CutCompressionSuffix(f.GetPath())
	isCompressed := jobspec.IsCompressed(f.GetCompression()) || plainPath != f.GetPath()
	return !isCompressed && !IsArchive(f.GetPath()) && !formats.Lookup(FormatByExtension(f.GetPath())).IsBinary()
}

// Pin allows the newest text files to grow, and no others. The files must have their sizes and times. It reports
// whether it has changed a file's size or time, which makes the result of an earlier Sniff obsolete.
//
// If findEnd is nil, the job doesn't read records, so a prefix may end anywhere.
func (p *Prefixes) Pin(ctx context.Context, files []*workpb.Fragment, findEnd RecordEndFinder, o Options) (isResized bool, _ error) {
	if p.byPath == nil {
		p.byPath = map[string]*prefix{}
		p.growingPaths = map[string]bool{}
	}
	for _, f := range o.newestTextFiles(files) {
		if p.byPath[f.GetPath()] != nil {
			continue
		}
		chosen, err := o.choosePrefix(ctx, f, p.growingPaths[f.GetPath()], findEnd)
		if err != nil {
			return false, err
		}
		p.byPath[f.GetPath()] = chosen
	}

	for _, f := range files {
		f.Section = nil
		chosen := p.byPath[f.GetPath()]
		if chosen == nil || !o.isLocalFile(f) {
			continue
		}
		if chosen.omitsRecord && o.OnNote != nil {
			o.OnNote(note.UnfinishedRecord.New("file", f.GetName()))
		}
		isResized = isResized || FileVersion(f) != FileVersion(chosen.fragment)
		f.SizeBytes = chosen.fragment.GetSizeBytes()
		f.ModifiedUnixNanos = chosen.fragment.GetModifiedUnixNanos()
		f.Section = chosen.fragment.GetSection()
		if f.GetUnit() == workpb.Unit_UNIT_BYTES {
			f.Extent = max(f.GetSizeBytes(), 1)
		}
	}
	return isResized, nil
}

// newestTextFiles returns the maxGrowingFiles most recently modified files that may be plain text.
func (o Options) newestTextFiles(files []*workpb.Fragment) (newest []*workpb.Fragment) {
	newerFirst := func(a, b *workpb.Fragment) int {
		return cmp.Compare(b.GetModifiedUnixNanos(), a.GetModifiedUnixNanos())
	}
	// Newer files tend to have later names, so going backwards rejects most files with one comparison.
	for _, f := range slices.Backward(files) {
		isTooOld := len(newest) == maxGrowingFiles && newerFirst(f, newest[maxGrowingFiles-1]) >= 0
		if isTooOld || !o.isLocalFile(f) || !mayBePlainText(f) {
			continue
		}
		at, _ := slices.BinarySearchFunc(newest, f, newerFirst)
		newest = slices.Insert(newest, at, f)
		newest = newest[:min(len(newest), maxGrowingFiles)]
	}
	return newest
}

// choosePrefix returns the prefix of a listed file. It returns nil if the file must not grow. That includes a file that
// has shrunk or can't be read, because the batch that reads the file reports such a problem.
func (o Options) choosePrefix(ctx context.Context, listed *workpb.Fragment, isGrowing bool, findEnd RecordEndFinder) (*prefix, error) {
	file, err := o.Roots.OpenReaderAt(listed.GetPath())
	if err != nil {
		return nil, nil
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil || info.Size() < listed.GetSizeBytes() {
		return nil, nil
	}

	// Use the file's current size, so that a file that was replaced by a larger one isn't read only in part.
	f := &workpb.Fragment{Path: listed.GetPath(), Name: listed.GetName()}
	setFileStats(f, info)
	tail, err := protocol.ReadFileTail(file, info.Size())
	if isBinary := bytes.IndexByte(tail, 0) >= 0; isBinary || err != nil {
		return nil, nil
	}

	isCut := findEnd != nil && (isGrowing || info.Size() > listed.GetSizeBytes())
	if isCut {
		f.SizeBytes, err = findEnd(ctx, AllowAppends(f))
		if errors.Is(err, errors.ErrUnsupported) {
			return nil, nil
		} else if err != nil {
			return nil, err
		}
		tail, err = protocol.ReadFileTail(file, f.GetSizeBytes())
		if err != nil {
			return nil, nil
		}
	}

	fingerprint, err := fileid.ComputeFingerprint(file, f.GetSizeBytes(), false)
	if err != nil {
		return nil, nil
	}
	f.Section = &workpb.Section{Ends: fingerprint.GetEnds(), Prefix: true}
	return &prefix{fragment: f, tail: tail, isCut: isCut, omitsRecord: f.GetSizeBytes() < info.Size()}, nil
}

// Tail returns the last bytes of a pinned file's prefix; see protocol.ReadFileTail.
func (p *Prefixes) Tail(f *workpb.Fragment) []byte { return p.byPath[f.GetPath()].tail }

// ForbidGrowthInsideRecords removes the section of each pinned file that doesn't end with a complete record in the
// reader's dialect.
func (p *Prefixes) ForbidGrowthInsideRecords(ctx context.Context, files []*workpb.Fragment, r *Reader) {
	for _, f := range files {
		if f.GetSection() == nil {
			continue
		}
		chosen := p.byPath[f.GetPath()]
		if chosen.isCut && r.input.Format != pb.Format_FORMAT_CSV { // CSV may have been cut in another dialect
			continue
		}

		if !r.endsWithCompleteRecord(ctx, f, chosen.tail) {
			f.Section = nil
		}
		// If records span lines, the end of a file doesn't show whether the last one is complete.
		recordsSpanLines := r.input.IsJSONDocuments || r.input.RecordStartPattern != ""
		if (f.GetSection() == nil || recordsSpanLines) && !chosen.isCut {
			chosen.mayEndInsideRecord = true
		}
	}
}

// endsWithCompleteRecord reports whether a file, which has the given tail, ends with a line end that is not quoted.
func (r *Reader) endsWithCompleteRecord(ctx context.Context, f *workpb.Fragment, tail []byte) bool {
	switch d := r.dialect; {
	case len(tail) == 0:
		return true
	case r.dialectErr != nil || tail[len(tail)-1] != d.Newline():
		return false
	case r.input.IsJSONDocuments:
		text := bytes.TrimSpace(tail)
		return bytes.HasSuffix(text, []byte("}")) || bytes.HasSuffix(text, []byte("]"))
	// Proving that a file without quotes doesn't end in a huge quoted value would mean reading megabytes. If it does
	// end in one, the reader reports that value as a bad record.
	case d.Format != textreader.CSV || d.Quote == 0 || bytes.IndexByte(tail, d.Quote) < 0:
		return true
	}
	unread, err := r.FindUnreadRange(ctx, f, 0, false)
	return err == nil && unread.To == f.GetSizeBytes()
}

// RestartIfGrown reports whether planning should start over, because a file that may end inside a record has grown. If
// so, it discards all prefixes, and the next Pin leaves out that file's unfinished record.
func (p *Prefixes) RestartIfGrown(in *dataroots.Roots) bool {
	hasGrown := false
	for path, chosen := range p.byPath {
		switch {
		case chosen == nil:
		case chosen.isCut:
			p.growingPaths[path] = true
		case chosen.mayEndInsideRecord:
			if info, err := in.Stat(path); err == nil && info.Size() > chosen.fragment.GetSizeBytes() {
				p.growingPaths[path] = true
				hasGrown = true
			}
		}
	}
	if !hasGrown || p.restartCount == maxPrefixRestarts {
		return false
	}

	clear(p.byPath)
	p.restartCount++
	return true
}

// FindLastRecordEnd returns the offset after the last complete record of a file that is being written. The records of
// a JSON array can't be read without its closing bracket, so for an array the error is errors.ErrUnsupported.
func (r *Reader) FindLastRecordEnd(ctx context.Context, f *workpb.Fragment) (int64, error) {
	if !r.input.IsJSONDocuments {
		unread, err := r.FindUnreadRange(ctx, f, 0, false)
		return unread.To, err
	}

	// Only a scan from the start can tell where a JSON document ends.
	file, err := openIfUnchanged(ctx, f, r.options)
	if err != nil {
		return 0, err
	}
	defer file.Close()

	var end int64
	documents := bufio.NewScanner(cancellableReader{ctx, newSectionReader(file, f.GetSizeBytes())})
	documents.Buffer(make([]byte, initialReadBytes), int(r.dialect.MaxRecordBytes))
	documents.Split(func(text []byte, isLast bool) (int, []byte, error) {
		if head, _ := r.dialect.ScanHeader(text, isLast); end == 0 && head > 0 {
			return head, text[:head], nil
		}
		if bytes.HasPrefix(bytes.TrimSpace(text), []byte("[")) {
			return 0, nil, errors.ErrUnsupported
		}
		size := r.dialect.FirstRecordEnd(text, false)
		if size < 0 {
			size = 0
			if isLast { // include the line end after the last document
				size = len(text) - len(bytes.TrimLeft(text, "\r\n"))
			}
		}
		if size == 0 {
			return 0, nil, nil
		}
		return size, text[:size], nil
	})
	for documents.Scan() {
		end += int64(len(documents.Bytes()))
	}
	if errors.Is(documents.Err(), bufio.ErrTooLong) {
		return 0, errors.ErrUnsupported
	}
	return end, documents.Err()
}

// HasOnlyGrown reports whether a file is larger than its planned prefix, and still begins with it.
func HasOnlyGrown(ctx context.Context, planned, current *workpb.Fragment, in *dataroots.Roots) bool {
	if !planned.GetSection().GetPrefix() || current.GetSizeBytes() <= planned.GetSizeBytes() {
		return false
	}
	file, err := openIfUnchanged(ctx, planned, Options{Roots: in})
	return err == nil && file.Close() == nil
}
