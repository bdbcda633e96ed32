package lakehouse

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// This file records in a table how far an incremental job has come. A bookmark marker identifies one commit of a
// bookmark, and must become valid atomically with that commit's rows. However, the table's log stores only one number
// per writer, and a marker doesn't fit into that number. So a commit takes three steps:
//
//  1. It creates a file that is named after the marker, and contains the number of the bookmark's data files.
//  2. It commits the rows, with the marker's hash in the writer's epoch. This makes the marker valid.
//  3. It removes the file of the previous marker.
//
// A crash can leave extra marker files behind. ReadMarkers ignores them, because the epoch doesn't contain their hash.

// bookmarkMarkersFolder is the folder that holds bookmark marker files, beside the data files.
const bookmarkMarkersFolder = "_bookmarks"

func markerFileName(m *workpb.BookmarkMarker) string {
	return path.Join(bookmarkMarkersFolder, bookmark.FormatMarker(m))
}

// markerCommitID returns a hash of a marker. It is never 0, which stands for "no commit" in an epoch.
func markerCommitID(m *workpb.BookmarkMarker) uint32 {
	sum := sha256.Sum256([]byte(bookmark.FormatMarker(m)))
	return max(binary.BigEndian.Uint32(sum[:]), 1)
}

func (t *TableSink) isThisJobsMarker(m *workpb.BookmarkMarker) bool {
	return proto.Equal(m, t.bookmarkDraft().GetMarker())
}

// checkMarkerNames fails unless every marker name in a commit intent is the name of a marker file. The check is
// needed because the commit may remove the named files.
func (t *TableSink) checkMarkerNames(intent *commitIntent) error {
	for _, name := range append(slices.Clone(intent.ObsoleteMarkerFiles), intent.BookmarkMarkerFile) {
		text, isInFolder := strings.CutPrefix(name, bookmarkMarkersFolder+"/")
		if name != "" && (!isInFolder || bookmark.ParseMarker(text) == nil) {
			return processor.Fatal("the commit to %s may not touch %q: tell the operator, because a worker may be compromised", t.folderOrURL, name)
		}
	}
	return nil
}

// createBookmarkMarker creates the job's marker file, if the table is still in the state that the planner found.
func (t *TableSink) createBookmarkMarker(ctx context.Context, c *lake.Change) error {
	draft := t.bookmarkDraft()
	if draft == nil {
		return nil
	}

	markers, err := t.ReadMarkers(ctx)
	if err != nil {
		return err
	}
	wasEmptied := len(markers.EmptiedIDs) > 0 && !draft.GetStartsOver()
	if wasEmptied || !proto.Equal(markers.ForKey(draft.GetName()), draft.GetFound()) {
		return bookmark.ErrConcurrentChange
	}

	// The new marker continues the file count of the previous one.
	files := 0
	if draft.GetFound() != nil && !draft.GetStartsOver() {
		if files, err = t.readMarkerFileCount(ctx, c.Folder, draft.GetFound()); err != nil {
			return err
		}
	}
	files += len(c.AddedFiles) - len(c.RemovedFiles)

	err = lake.NewStorage(t.dataRoots).Create(ctx, t.markerPath(c.Folder, draft.GetMarker()), fmt.Append(nil, files))
	if errors.Is(err, fs.ErrExist) { // an earlier try of this commit has created it
		return nil
	}
	return err
}

func (t *TableSink) markerPath(folder string, m *workpb.BookmarkMarker) string {
	return location.Join(t.dataFolderPath(folder), markerFileName(m))
}

// readMarkerFileCount returns the number that is stored in a marker's file. It counts the data files that the bookmark
// has added and not yet replaced.
func (t *TableSink) readMarkerFileCount(ctx context.Context, folder string, m *workpb.BookmarkMarker) (int, error) {
	text, err := t.readFile(ctx, t.markerPath(folder, m))
	if errors.Is(err, fs.ErrNotExist) {
		return 0, bookmark.ErrConcurrentChange
	} else if err != nil {
		return 0, err
	}

	files, err := strconv.Atoi(string(text))
	if err != nil {
		return 0, processor.Fatal("%s is damaged: remove it, and run once with --overwrite", t.markerPath(folder, m))
	}
	return files, nil
}

// listBookmarkMarkers returns all markers that have a file, including markers that are not valid.
func (t *TableSink) listBookmarkMarkers(ctx context.Context, folder string) (all []*workpb.BookmarkMarker, _ error) {
	for entry, err := range lake.NewStorage(t.dataRoots).List(ctx, location.Join(t.dataFolderPath(folder), bookmarkMarkersFolder), "") {
		if err != nil {
			return nil, err
		}
		if m := bookmark.ParseMarker(entry.Name); m != nil {
			all = append(all, m)
		}
	}
	return all, nil
}

// ReadMarkers implements sink.MarkerReader. The result's EmptiedIDs and RefilledIDs can contain only the job's own
// bookmark.
func (t *TableSink) ReadMarkers(ctx context.Context) (found sink.BookmarkMarkers, _ error) {
	s, err := t.loadCurrentSnapshot(ctx)
	if err != nil || s == nil {
		return found, err
	}
	all, err := t.listBookmarkMarkers(ctx, s.Folder)
	if err != nil {
		return found, err
	}

	ownWriter := bookmarkWriterName(t.job.GetSpec().GetBookmark())
	for _, m := range all {
		writer := writerNamePrefix + bookmark.ExtractIDPrefix(m.GetId())
		last, err := t.lastCommittedEpoch(ctx, writer)
		if err != nil {
			return found, err
		} else if commitIDFromEpoch(last) != markerCommitID(m) {
			continue // the marker's commit has failed, is still under way, or was superseded
		}

		found.All = append(found.All, m)
		if writer != ownWriter {
			continue
		}
		if err := t.recordIfEmptiedOrRefilled(ctx, s, writer, m, &found); err != nil {
			return found, err
		}
	}

	if len(found.All) == 0 {
		found.HasUnmarkedRows, err = t.hasDataFiles(ctx, s)
	}
	return found, err
}

// recordIfEmptiedOrRefilled adds a marker's bookmark to found.EmptiedIDs if another program has emptied the table since
// the marker's commit, or has undone that commit. It adds the bookmark to found.RefilledIDs if all earlier rows were
// replaced by others. The writer's epoch can't reveal this, because the log keeps the epoch in all these cases.
func (t *TableSink) recordIfEmptiedOrRefilled(
	ctx context.Context, s *lake.Snapshot, writer string, m *workpb.BookmarkMarker, found *sink.BookmarkMarkers,
) error {
	if undone, err := t.tableLog.WasRolledBack(ctx, writer); err != nil || undone {
		found.EmptiedIDs = append(found.EmptiedIDs, m.GetId())
		return err
	}

	// A bookmark without data files has no rows to lose.
	if files, err := t.readMarkerFileCount(ctx, s.Folder, m); err != nil || files == 0 {
		return err
	}
	if has, err := t.hasDataFiles(ctx, s); err != nil || !has {
		found.EmptiedIDs = append(found.EmptiedIDs, m.GetId())
		return err
	}

	replaced, err := t.tableLog.WereAllFilesReplaced(ctx, writer)
	if replaced {
		found.RefilledIDs = append(found.RefilledIDs, m.GetId())
	}
	return err
}
