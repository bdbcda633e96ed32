package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/view"
)

// listBookmarks prints the bookmarks that match the filter's user and search text. It looks both on this machine
// and in the cluster.
func (p *places) listBookmarks(ctx context.Context, filter *pb.ListJobsRequest) error {
	local, ofCluster, err := p.bookmarks(ctx)
	defer p.noteIfDown(err, "bookmarks")
	if p.listsWithout(err) {
		err = nil
	}
	if err != nil && len(local) == 0 {
		return err
	}
	isFilteredOut := func(b *pb.Bookmark) bool {
		text := strings.ToLower(fmt.Sprintln(b.GetId(), b.GetName(), b.GetUser(), b.GetOutput()))
		return cmp.Or(filter.User, b.GetUser()) != b.GetUser() || !strings.Contains(text, strings.ToLower(filter.Search))
	}
	local = slices.DeleteFunc(local, isFilteredOut)
	ofCluster = slices.DeleteFunc(ofCluster, isFilteredOut)
	if p.app.json {
		return cmp.Or(p.app.printJSON(&pb.ListBookmarksResponse{Bookmarks: slices.Concat(local, ofCluster)}), err)
	}
	return cmp.Or(p.app.printTable(view.BookmarkTable(local, ofCluster, time.Now())), err)
}

// bookmarks returns the bookmarks on this machine, followed by the bookmarks in the cluster.
func (p *places) bookmarks(ctx context.Context) (local, ofCluster []*pb.Bookmark, err error) {
	if p.journals != nil && !p.namedServer {
		if local, err = p.journals.Bookmarks(ctx); err != nil {
			return nil, nil, failed(fmt.Errorf("list the bookmarks of this machine: %w", err))
		}
	}
	for _, b := range local {
		b.User = loginName()
	}
	if p.store != "" {
		return local, nil, nil
	}
	conn, err := p.cluster(ctx)
	if err != nil {
		return local, nil, err
	}
	ofCluster, err = conn.Bookmarks(ctx)
	if err != nil {
		return local, nil, conn.callError(ctx, err)
	}
	return local, ofCluster, nil
}

// removeBookmark removes the bookmark with the given ID. It looks for the bookmark on this machine first, and then
// in the cluster.
func (p *places) removeBookmark(ctx context.Context, id string) error {
	if p.journals != nil && !p.namedServer {
		if err := p.journals.RemoveBookmark(ctx, id); !errors.Is(err, journal.ErrNotFound) {
			return err
		}
	}
	if p.store != "" {
		return fmt.Errorf("this --store has no bookmark %s: millrace list --bookmarks shows them", id)
	}
	conn, err := p.cluster(ctx)
	if err != nil {
		return err
	}
	if err := conn.RemoveBookmark(ctx, id); err != nil {
		return conn.callError(ctx, err)
	}
	return nil
}
