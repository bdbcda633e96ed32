package files

import (
	"context"
	"io"

	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// With --each-line, an incremental job recognizes new input by the records' values instead of by files and offsets.
// This file therefore lists the whole input in every run, and a later step drops the values that are already done.

// valueTrackingFlagsText names, for messages, the flags that make a job recognize its records by their values.
const valueTrackingFlagsText = "--incremental with --each-line"

// listForValueTracking lists all complete records, for a job that recognizes them by their values.
func (s *incrementalSelector) listForValueTracking(ctx context.Context) (err error) {
	s.FileOptions.FlagForbiddingArchives = valueTrackingFlagsText
	s.sourceListing = nil // list again, because the cached listing allows the members of archives
	if err := s.ensureSourceListed(ctx); err != nil {
		return err
	}
	if err := s.checkInputsExist(s.sourceListing, nil); err != nil {
		return err
	}

	s.result.Fragments, err = s.trimToCompleteRecords(ctx, s.withoutUnfinishedArchives(ctx, s.sourceListing))
	if err != nil {
		return err
	}
	if len(s.result.Fragments) == 0 {
		s.result.NothingNewDetail = "in an input that has no values yet"
		return nil
	}
	return s.fingerprintListedFiles(ctx)
}

// trimToCompleteRecords returns the files that have records. It cuts off a file's last record if that may still be
// incomplete, so that the program never runs with half a value.
func (s *incrementalSelector) trimToCompleteRecords(ctx context.Context, files []*workpb.Fragment) (finished []*workpb.Fragment, _ error) {
	for _, f := range files {
		if size := f.GetSizeBytes(); size > 0 {
			s.candidates = append(s.candidates, &candidateFile{
				File: fileid.File{Path: f.GetPath(), Size: size}, fragment: f, action: actionRead, processedEndOffset: size,
			})
		}
	}

	if err := s.trimFilesToNewRecords(ctx); err != nil {
		return nil, err
	}
	s.warnIncompleteRecords()
	for _, c := range s.candidatesWhere((*candidateFile).willBeRead) {
		finished = append(finished, c.fragment)
	}
	return finished, nil
}

// fingerprintListedFiles takes fingerprints of the listed files, for checkSelectionUnchanged. If the job is continued
// later, it must not run values that the user has removed in the meantime.
func (s *incrementalSelector) fingerprintListedFiles(ctx context.Context) error {
	fragments := s.result.Fragments
	listing := s.sourceListing.FileIDListing(ctx, fragments)
	files := make([]*bookmarkpb.KnownFile, len(fragments))
	s.result.Selection = &bookmarkpb.FileSelection{Fragments: fragments, Files: files}
	return listing.ForEachParallel(len(files), func(i int) error {
		content, err := listing.Open(i)
		if err != nil {
			return err
		}
		defer content.Close()
		files[i] = &bookmarkpb.KnownFile{Version: listing.Files[i].Version}
		files[i].Read, err = fileid.ComputeFingerprint(content, listing.Files[i].Size, true)
		if err == io.EOF {
			return source.FileChangedError(fragments[i])
		}
		return err
	})
}
