package infer

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file chooses which part of each growing file a finite job reads; see source.Prefixes.

// detectFormatOfGrowingFiles is like detectFormat, but lets text files grow, both now and while the job runs.
func (in *Input) detectFormatOfGrowingFiles(ctx context.Context) error {
	files := in.plan.GetFragments()
	if SourceForSniffing(in.Source, &in.listing).GetFormat() == pb.Format_FORMAT_FILES {
		if err := in.detectFormat(ctx); err != nil || !in.PassesPathsToProgram {
			return err
		}
		// The program reads each file as it is by then, so these prefixes only serve to detect other changes.
		_, err := new(source.Prefixes).Pin(ctx, files, nil, in.FileOptions)
		return err
	}

	in.FileOptions.TolerateAppends(files)
	if err := in.sniffFiles(ctx); err != nil {
		return err
	}
	if !formats.Lookup(in.plan.GetFormat()).IsText {
		return nil // Sniff has removed the sections
	}

	isResized, err := in.Prefixes.Pin(ctx, files, recordEndFinder(in.Source, in.FileOptions), in.FileOptions)
	if err != nil {
		return err
	}
	if isResized {
		for _, f := range files {
			f.Whole = false // the first Sniff may have mistaken an unfinished record for a JSON document
		}
		if err := in.sniffFiles(ctx); err != nil {
			return err
		}
	}

	if err := in.inferSchemaIfCSV(ctx); err != nil {
		return err
	}
	in.Prefixes.ForbidGrowthInsideRecords(ctx, files, in.newSourceReader())
	return nil
}

// PinPrefixes lets text files grow that are copied without being parsed, such as uploads. The files must have their
// sizes and times.
func PinPrefixes(ctx context.Context, p *source.Prefixes, src *pb.Source, files []*workpb.Fragment, o source.Options) error {
	findEnd := recordEndFinder(src, o)
	awaitActiveWriters(ctx, files, findEnd)
	if _, err := p.Pin(ctx, files, findEnd, o); err != nil {
		return err
	}
	p.ForbidGrowthInsideRecords(ctx, files, source.NewReader(&pb.Source{}, &workpb.Plan{}, o))
	return nil
}

// maxWriterPause is the longest pause between two appends that awaitActiveWriters allows for.
const maxWriterPause = 100 * time.Millisecond

// awaitActiveWriters waits briefly if a file was modified just now, and ends inside a record. Files that are parsed
// reveal their writers by growing while they are sampled, but nothing else takes any time before a file is copied.
func awaitActiveWriters(ctx context.Context, files []*workpb.Fragment, findEnd source.RecordEndFinder) {
	for _, f := range files {
		age := time.Since(time.Unix(0, f.GetModifiedUnixNanos()))
		if age.Abs() >= maxWriterPause || source.IsRemoteObject(f) {
			continue
		}
		if end, err := findEnd(ctx, source.AllowAppends(f)); err == nil && end < f.GetSizeBytes() {
			time.Sleep(maxWriterPause)
			return
		}
	}
}

// recordEndFinder returns a function that finds a file's last complete record, in the dialect that the file itself
// suggests. The job's dialect can't be used, because an unfinished record would distort its detection.
func recordEndFinder(src *pb.Source, o source.Options) source.RecordEndFinder {
	o.OnNote = nil
	// Search the stored bytes. An encoding without zero bytes has the same line ends and quotes as UTF-8.
	src = proto.CloneOf(src)
	if src.Encoding != "" {
		src.Encoding = "utf-8"
	}

	return func(ctx context.Context, f *workpb.Fragment) (int64, error) {
		in := &Input{Request: Request{Source: src, FileOptions: o}, plan: &workpb.Plan{Fragments: []*workpb.Fragment{f}}}
		hasRecords, err := in.detectDialect(ctx)
		if err != nil {
			return 0, err
		}
		if !hasRecords && !in.plan.GetDocuments() || f.GetCompression() != pb.Compression_COMPRESSION_NONE || f.GetNumbered() {
			return 0, errors.ErrUnsupported
		}
		return in.newSourceReader().FindLastRecordEnd(ctx, f)
	}
}
