package tables

import (
	"cmp"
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
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// markersFolder is the folder that holds bookmark marker files, beside the data files. The table's log stores only
// one number per writer, and a marker doesn't fit into that number. So each commit first creates a file here that
// is named after its marker. The file is valid as long as the number in the log contains the marker's hash; see
// markerStamp.
const markersFolder = "_bookmarks"

func markerName(m *workpb.BookmarkMarker) string {
	return path.Join(markersFolder, bookmark.FormatMarker(m))
}

// markerStamp returns a hash of a marker. The hash is never 0.
func markerStamp(m *workpb.BookmarkMarker) uint32 {
	sum := sha256.Sum256([]byte(bookmark.FormatMarker(m)))
	return max(binary.BigEndian.Uint32(sum[:]), 1)
}

func (t *Table) isOwnMarker(m *workpb.BookmarkMarker) bool {
	return proto.Equal(m, t.draft().GetMarker())
}

// checkMarkerNames fails unless every marker name in a commit intent is the name of a marker file. The check is
// needed because the commit may remove the named files.
func (t *Table) checkMarkerNames(intent *commitIntent) error {
	for _, name := range append(slices.Clone(intent.Ended), intent.Marker) {
		if text, ok := strings.CutPrefix(name, markersFolder+"/"); name != "" && (!ok || bookmark.ParseMarker(text) == nil) {
			return processor.Fatal("the commit to %s may not touch %q: tell the operator, because a worker may be compromised", t.name, name)
		}
	}
	return nil
}

// proposeMarker creates the job's marker file, if the table is still in the state that the planner found.
func (t *Table) proposeMarker(ctx context.Context, c *lake.Change) error {
	d := t.draft()
	if d == nil {
		return nil
	}
	markers, err := t.Markers(ctx)
	wasEmptied := len(markers.Emptied) > 0 && !d.GetStartsOver()
	if err != nil || wasEmptied || !proto.Equal(markers.Of(d.GetName()), d.GetFound()) {
		return cmp.Or(err, bookmark.ErrMovedOn)
	}
	files := 0
	if d.GetFound() != nil && !d.GetStartsOver() {
		if files, err = t.filesAt(ctx, c.Folder, d.GetFound()); err != nil {
			return err
		}
	}
	err = lake.In(t.roots).Create(ctx, t.markerPath(c.Folder, d.GetMarker()), fmt.Append(nil, files+len(c.Add)-len(c.Remove)))
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

func (t *Table) markerPath(folder string, m *workpb.BookmarkMarker) string {
	return location.Join(t.dataPath(folder), markerName(m))
}

// filesAt returns the number that is stored in a marker's file. It counts the data files that the bookmark has
// added and not yet replaced.
func (t *Table) filesAt(ctx context.Context, folder string, m *workpb.BookmarkMarker) (int, error) {
	text, err := t.read(ctx, t.markerPath(folder, m))
	if errors.Is(err, fs.ErrNotExist) {
		return 0, bookmark.ErrMovedOn
	} else if err != nil {
		return 0, err
	}
	files, err := strconv.Atoi(string(text))
	if err != nil {
		return 0, processor.Fatal("%s is damaged: remove it, and run once with --overwrite", t.markerPath(folder, m))
	}
	return files, nil
}

// listMarkers returns all markers that have a file, including markers that are not valid.
func (t *Table) listMarkers(ctx context.Context, folder string) (all []*workpb.BookmarkMarker, _ error) {
	for entry, err := range lake.In(t.roots).List(ctx, location.Join(t.dataPath(folder), markersFolder), "") {
		if err != nil {
			return nil, err
		}
		if m := bookmark.ParseMarker(entry.Name); m != nil {
			all = append(all, m)
		}
	}
	return all, nil
}

// Markers implements sink.Marked. The result's lists Emptied and Refilled can contain only the job's own bookmark.
func (t *Table) Markers(ctx context.Context) (found sink.Markers, _ error) {
	s, err := t.current(ctx)
	if err != nil || s == nil {
		return found, err
	}
	all, err := t.listMarkers(ctx, s.Folder)
	if err != nil {
		return found, err
	}
	own := bookmarkWriter(t.job.GetSpec().GetBookmark())
	for _, m := range all {
		writer := writerPrefix + bookmark.PrefixOf(m.GetId())
		last, err := t.lastEpoch(ctx, writer)
		if err != nil {
			return found, err
		} else if stampOf(last) != markerStamp(m) {
			continue
		}
		found.All = append(found.All, m)
		if writer != own {
			continue
		}
		if err := t.checkRows(ctx, s, writer, m, &found); err != nil {
			return found, err
		}
	}
	if len(found.All) == 0 {
		found.Unmarked, err = t.hasFiles(ctx, s)
	}
	return found, err
}

// checkRows adds a marker's bookmark to found.Emptied if another program has emptied the table since the marker's commit,
// or has undone that commit. It adds the bookmark to found.Refilled if the table has got other rows in place of all earlier
// ones. The writer's epoch can't reveal this, because the log keeps the epoch in all these cases.
func (t *Table) checkRows(ctx context.Context, s *lake.Snapshot, writer string, m *workpb.BookmarkMarker, found *sink.Markers) error {
	if undone, err := t.log.Undone(ctx, writer); err != nil || undone {
		found.Emptied = append(found.Emptied, m.GetId())
		return err
	}
	if files, err := t.filesAt(ctx, s.Folder, m); err != nil || files == 0 {
		return err
	}
	if has, err := t.hasFiles(ctx, s); err != nil || !has {
		found.Emptied = append(found.Emptied, m.GetId())
		return err
	}
	replaced, err := t.log.Replaced(ctx, writer)
	if replaced {
		found.Refilled = append(found.Refilled, m.GetId())
	}
	return err
}
