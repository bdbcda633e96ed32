package api

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Confirm tells an incremental job that the caller has stored its whole result. Without this call, the next run
// reads the same input again. Pass the job's final status as job. The receipt is optional caller data of at most 4
// KiB, which appears in the status of the next run. If the error has the code Conflict, discard the result.
//
// Confirm does nothing for a job that needs no confirmation.
func (c *Client) Confirm(ctx context.Context, job *pb.Job, receipt []byte) error {
	if !job.GetBookmark().GetNeedsConfirmation() {
		return nil
	}
	request := &pb.ConfirmResultRequest{Id: job.GetId(), Commit: job.GetBookmark().GetCommit(), Receipt: receipt}
	_, err := c.jobService.ConfirmResult(ctx, request)
	return toClientError(err)
}

// Bookmarks returns all bookmarks that the caller may see, sorted by ID.
func (c *Client) Bookmarks(ctx context.Context) ([]*pb.Bookmark, error) {
	var all []*pb.Bookmark
	request := &pb.ListBookmarksRequest{}
	for {
		page, err := c.jobService.ListBookmarks(ctx, request)
		if err != nil {
			return nil, toClientError(err)
		}
		all = append(all, page.Bookmarks...)
		if page.NextPageToken == "" {
			return all, nil
		}
		request.PageToken = page.NextPageToken
	}
}

// RemoveBookmark deletes a bookmark. It also deletes the bookmark's ended jobs, which were kept for their dead
// letters. The output of those jobs is not deleted.
func (c *Client) RemoveBookmark(ctx context.Context, id string) error {
	_, err := c.jobService.RemoveBookmark(ctx, &pb.RemoveBookmarkRequest{Id: id})
	return toClientError(err)
}
