package lakehouse

import (
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// epochClaim is a commit's request to advance its writer's epoch, a number that the table stores for each writer. A
// writer is a job or a bookmark. If several claims start from the same epoch, the table accepts only one of them.
//
// The table stores only this one number per writer, so an epoch packs two values. The upper half counts the commits.
// The lower half is the commit ID, which identifies the last commit that had a result. A commit ID is either a job's
// retry number plus 1, or a markerCommitID.
//
// For example, write an epoch as (count, commit ID), and take a claim with the ID 7 that follows (2, 5). The writer's
// last epoch then shows the claim's outcome:
//
//	(2, 5)  pending    nothing has happened yet
//	(3, 7)  committed
//	(4, 7)  committed  and an empty commit has followed
//	(3, 5)  rejected   an empty commit came first
//	(4, 9)  unknown    a later commit has overwritten the ID
type epochClaim struct {
	WriterName    string `json:"Writer"`
	PreviousEpoch int64  `json:"After"` // the epoch that this claim follows; -1 for a writer's first commit
	CommitID      uint32 `json:"Stamp"`
}

const epochCommitIDBits = 32

// commitIDFromEpoch returns the commit ID in the lower half of an epoch. It returns 0 if the writer has not committed
// any result.
func commitIDFromEpoch(epoch int64) uint32 { return uint32(max(epoch, 0)) }

// nextEpochWith returns the epoch whose count is one more than that of PreviousEpoch, and which has the given ID.
func (c epochClaim) nextEpochWith(commitID uint32) int64 {
	return (c.PreviousEpoch>>epochCommitIDBits+1)<<epochCommitIDBits | int64(commitID)
}

// epochIfCommitted returns the epoch that the writer has if the claimed commit succeeds.
func (c epochClaim) epochIfCommitted() int64 { return c.nextEpochWith(c.CommitID) }

// fencingEpoch returns the epoch for an empty commit that competes with the claimed commit. If the empty commit is made
// first, the claimed commit can no longer succeed.
func (c epochClaim) fencingEpoch() int64 { return c.nextEpochWith(commitIDFromEpoch(c.PreviousEpoch)) }

// commitOutcome is the state of a claim.
type commitOutcome int

const (
	outcomePending   commitOutcome = iota // the commit may still be made
	outcomeCommitted                      // the table has the commit
	outcomeRejected                       // the table will never have the commit
	outcomeUnknown                        // later commits hide the outcome, or the table is gone
)

// outcomeAtEpoch returns the claim's state, given its writer's last epoch.
func (c epochClaim) outcomeAtEpoch(lastEpoch int64) commitOutcome {
	switch {
	case lastEpoch == c.PreviousEpoch:
		return outcomePending
	// Compare only the ID, because a later empty commit (a fence) raises the count but keeps the ID.
	case lastEpoch > c.PreviousEpoch && commitIDFromEpoch(lastEpoch) == c.CommitID:
		return outcomeCommitted
	case lastEpoch>>epochCommitIDBits == c.epochIfCommitted()>>epochCommitIDBits: // another commit took this one's turn
		return outcomeRejected
	}
	return outcomeUnknown
}

// writerNamePrefix is the prefix of the writer names that Millrace records in a table's log.
const writerNamePrefix = "millrace-"

// bookmarkWriterName returns the writer name shared by all bookmarks with the given name. Such bookmarks replace each
// other in an output.
func bookmarkWriterName(name string) string { return writerNamePrefix + bookmark.IDPrefixForName(name) }

// writerName returns the writer name that a finite job uses for its commit.
func (t *TableSink) writerName() string {
	if t.bookmarkDraft() != nil {
		return bookmarkWriterName(t.bookmarkDraft().GetName())
	}
	return writerNamePrefix + t.job.GetJobId()
}
