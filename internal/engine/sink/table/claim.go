package table

import (
	"github.com/millrace/millrace/internal/bookmark"
)

// claim is a commit's request for the next epoch of its writer, which is a job or a bookmark. If several claims
// follow the same epoch, the table accepts only one.
//
// A table stores only one number per writer, so an epoch packs two values. The upper half counts the commits. The
// lower half is the stamp of the last commit that had a result: a job's retry number plus 1, or a markerStamp.
type claim struct {
	Writer string
	After  int64 // -1 for a writer's first commit
	Stamp  uint32
}

const stampBits = 32

// stampOf returns an epoch's stamp; 0 if the writer has committed no result.
func stampOf(epoch int64) uint32 { return uint32(max(epoch, 0)) }

func (c claim) next(stamp uint32) int64 { return (c.After>>stampBits+1)<<stampBits | int64(stamp) }

// epoch returns the epoch of the commit.
func (c claim) epoch() int64 { return c.next(c.Stamp) }

// fence returns the epoch of an empty commit that takes the commit's place.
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
	case last > c.After && stampOf(last) == c.Stamp: // a later commit may have been fenced
		return won
	case last>>stampBits == c.epoch()>>stampBits:
		return lost
	}
	return unknown
}

// writerPrefix begins the names under which the table knows Millrace's writers.
const writerPrefix = "millrace-"

// bookmarkWriter returns the writer name shared by all bookmarks with the given name. Such bookmarks replace each
// other in an output.
func bookmarkWriter(name string) string { return writerPrefix + bookmark.Prefix(name) }

// writer returns the name under which a job that ends commits.
func (t *Table) writer() string {
	if t.draft() != nil {
		return bookmarkWriter(t.draft().GetName())
	}
	return writerPrefix + t.job.GetJobId()
}
