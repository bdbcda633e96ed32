package table

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io/fs"
	"path"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/bookmark"
	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/location"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// markersFolder lies beside the data files. A bookmark's marker doesn't fit into an epoch, so each commit first
// creates an empty file there that is named after its marker. The file counts while the log has the marker's stamp.
const markersFolder = "_bookmarks"

func markerName(m *workpb.BookmarkMarker) string {
	return path.Join(markersFolder, bookmark.FormatMarker(m))
}

// markerStamp returns a hash of a marker, which is never 0.
func markerStamp(m *workpb.BookmarkMarker) uint32 {
	sum := sha256.Sum256([]byte(bookmark.FormatMarker(m)))
	return max(binary.BigEndian.Uint32(sum[:]), 1)
}

func (t *Table) isOwnMarker(m *workpb.BookmarkMarker) bool {
	return proto.Equal(m, t.draft().GetMarker())
}

// checkMarkerNames refuses a record that would remove other files as markers.
func (t *Table) checkMarkerNames(r *record) error {
	for _, name := range append(slices.Clone(r.Ended), r.Marker) {
		if text, ok := strings.CutPrefix(name, markersFolder+"/"); name != "" && (!ok || bookmark.ParseMarker(text) == nil) {
			return processor.Fatal("the commit to %s may not touch %q: tell the operator, because a worker may be compromised", t.name, name)
		}
	}
	return nil
}

// proposeMarker creates the file of the job's marker, if the table still has the marker that the planner has found.
func (t *Table) proposeMarker(ctx context.Context) error {
	d := t.draft()
	if d == nil {
		return nil
	}
	if markers, err := t.Markers(ctx); err != nil || !proto.Equal(markers.Of(d.GetName()), d.GetFound()) {
		return cmp.Or(err, bookmark.ErrMovedOn)
	}
	err := lake.In(t.roots).Create(ctx, location.Join(t.dataPath(t.planned.GetFolder()), markerName(d.GetMarker())), nil)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// listMarkers returns the markers that have a file, whether they count or not.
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

// Markers implements sink.Marked.
func (t *Table) Markers(ctx context.Context) (found sink.Markers, _ error) {
	s, err := t.current(ctx)
	if err != nil || s == nil {
		return found, err
	}
	all, err := t.listMarkers(ctx, s.Folder)
	if err != nil {
		return found, err
	}
	for _, m := range all {
		last, err := t.lastEpoch(ctx, writerPrefix+bookmark.PrefixOf(m.GetId()))
		if err != nil {
			return found, err
		}
		if stampOf(last) == markerStamp(m) {
			found.All = append(found.All, m)
		}
	}
	if len(found.All) == 0 {
		found.Unmarked, err = t.hasFiles(ctx, s)
	}
	return found, err
}
