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
func (l *jobLocator) listBookmarks(ctx context.Context, filter *pb.ListJobsRequest) error {
	local, onCluster, err := l.fetchBookmarks(ctx)
	defer l.warnIfClusterDown(err, "bookmarks")
	if l.canListWithoutCluster(err) {
		err = nil
	}
	if err != nil && len(local) == 0 {
		return err
	}

	isFilteredOut := func(b *pb.Bookmark) bool {
		text := strings.ToLower(fmt.Sprintln(b.GetId(), b.GetName(), b.GetUser(), b.GetOutput()))
		matchesUser := filter.User == "" || filter.User == b.GetUser()
		return !matchesUser || !strings.Contains(text, strings.ToLower(filter.Search))
	}
	local = slices.DeleteFunc(local, isFilteredOut)
	onCluster = slices.DeleteFunc(onCluster, isFilteredOut)

	if l.app.wantsJSON {
		// Print this machine's bookmarks even if the cluster has failed, and return its error afterwards.
		return cmp.Or(l.app.printJSON(&pb.ListBookmarksResponse{Bookmarks: slices.Concat(local, onCluster)}), err)
	}
	return cmp.Or(l.app.printTable(view.BookmarkTable(local, onCluster, time.Now())), err)
}

// fetchBookmarks returns the bookmarks on this machine, followed by the bookmarks in the cluster.
func (l *jobLocator) fetchBookmarks(ctx context.Context) (local, onCluster []*pb.Bookmark, err error) {
	if l.searchesLocalRuns() {
		if local, err = l.journals.ListBookmarks(ctx); err != nil {
			return nil, nil, failureError(fmt.Errorf("list the bookmarks of this machine: %w", err))
		}
	}
	for _, b := range local {
		b.User = osUserName()
	}

	if !l.searchesCluster() {
		return local, nil, nil
	}
	conn, err := l.connectToCluster(ctx)
	if err != nil {
		return local, nil, err
	}
	onCluster, err = conn.Bookmarks(ctx)
	if err != nil {
		return local, nil, conn.wrapRPCError(ctx, err)
	}
	return local, onCluster, nil
}

// removeBookmark removes the bookmark with the given ID. It looks for the bookmark on this machine first, and then
// in the cluster.
func (l *jobLocator) removeBookmark(ctx context.Context, id string) error {
	if l.searchesLocalRuns() {
		if err := l.journals.RemoveBookmark(ctx, id); !errors.Is(err, journal.ErrNotFound) {
			return err
		}
	}

	if !l.searchesCluster() {
		return fmt.Errorf("this --store has no bookmark %s: millrace list --bookmarks shows them", id)
	}
	conn, err := l.connectToCluster(ctx)
	if err != nil {
		return err
	}
	if err := conn.RemoveBookmark(ctx, id); err != nil {
		return conn.wrapRPCError(ctx, err)
	}
	return nil
}
