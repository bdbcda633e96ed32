package tables

import (
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// claim is a commit's request to advance its writer's epoch, a number that the table stores for each writer. A
// writer is a job or a bookmark. If several claims start from the same epoch, the table accepts only one of them.
//
// The table stores only this one number per writer, so an epoch packs two values. The upper half counts the
// commits. The lower half is the stamp, which identifies the last commit that had a result. A stamp is either a
// job's retry number plus 1, or a markerStamp.
type claim struct {
	Writer string `json:"Writer"`
	After  int64  `json:"After"` // the epoch that this claim follows; -1 for a writer's first commit
	Stamp  uint32 `json:"Stamp"`
}

const stampBits = 32

// stampOf returns the stamp in the lower half of an epoch. It returns 0 if the writer has not committed any
// result.
func stampOf(epoch int64) uint32 { return uint32(max(epoch, 0)) }

func (c claim) next(stamp uint32) int64 { return (c.After>>stampBits+1)<<stampBits | int64(stamp) }

// epoch returns the epoch that the writer has if the claimed commit succeeds.
func (c claim) epoch() int64 { return c.next(c.Stamp) }

// fence returns the epoch for an empty commit that competes with the claimed commit. If the empty commit is made
// first, the claimed commit can no longer succeed.
func (c claim) fence() int64 { return c.next(stampOf(c.After)) }

// outcome is the state of a claim.
type outcome int

const (
	open    outcome = iota // the commit may still be made
	won                    // the table has the commit
	lost                   // the table will never have the commit
	unknown                // later commits hide the answer, or the table is gone
)

// outcome returns the claim's state, given its writer's last epoch.
func (c claim) outcome(last int64) outcome {
	switch {
	case last == c.After:
		return open
	// Compare only the stamp, because a later empty commit (a fence) raises the count but keeps the stamp.
	case last > c.After && stampOf(last) == c.Stamp:
		return won
	case last>>stampBits == c.epoch()>>stampBits:
		return lost
	}
	return unknown
}

// writerPrefix is the prefix of the writer names that Millrace records in a table's log.
const writerPrefix = "millrace-"

// bookmarkWriter returns the writer name shared by all bookmarks with the given name. Such bookmarks replace each
// other in an output.
func bookmarkWriter(name string) string { return writerPrefix + bookmark.Prefix(name) }

// writer returns the writer name that a finite job uses for its commit.
func (t *Table) writer() string {
	if t.draft() != nil {
		return bookmarkWriter(t.draft().GetName())
	}
	return writerPrefix + t.job.GetJobId()
}
