package slow

import (
	"fmt"
	"slices"
	"time"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// linkKind is the kind of the reason that names a link.
const linkKind = "link"

// links has the name and the remedy of each link.
var links = [...]struct{ name, advice string }{
	workpb.Link_LINK_COORDINATOR: {"the link to the coordinator, which carries their outputs and uploaded files",
		"Give the coordinator a bucket as --store that the workers can reach, or let workers of SQL jobs reach each other at --exchange-port. " +
			"Put large input in a bucket or on a shared disk, instead of uploading it."},
	workpb.Link_LINK_STORE: {"the link to the store",
		"Use a --store that is nearer to the workers, or has more bandwidth. Filter or aggregate earlier, so that less data goes there."},
	workpb.Link_LINK_ORIGIN: {"the link to the machine that runs --ssh, which has the job's files",
		"Put the input and the output in a bucket, or on the hosts' own shared disk with `millrace up ssh --data-root`. A small job may be faster without --ssh."},
	workpb.Link_LINK_BUCKET: {"the link to the bucket or web server that has the job's files",
		"Run the job nearer to that server, or send fewer bytes: compress the files, or use Parquet."},
	workpb.Link_LINK_WORKER: {"the links between workers",
		"Filter, aggregate or drop columns before a join or a sort, or use machines with faster links."},
}

// hiddenByLink are the kinds whose advice misleads in a job that loses more time to a link.
var hiddenByLink = []string{"no_slot", "retries", "concurrency", "slow_worker", "straggler"}

// LinkTimes is the time for which each link has held up some attempts.
type LinkTimes [len(links)]time.Duration

// Add adds an attempt's report, which may be nil. It ignores an unknown link.
func (t *LinkTimes) Add(wait *workpb.LinkWait) {
	if link := int(wait.GetLink()); link > 0 && link < len(t) {
		t[link] += wait.GetTime().AsDuration()
	}
}

func slowLink(e *evidence) finding {
	var times LinkTimes
	var all time.Duration
	for link := range times {
		times[link] = e.onLinks[link] + e.RunningOnLinks[link]
		all += times[link]
	}
	waited := share(all, e.busy+e.RunningTime)
	if waited <= limitShare {
		return finding{}
	}
	worst := links[slices.Index(times[:], slices.Max(times[:]))]
	return finding{scale(e.active, waited), fmt.Sprintf("The network is the limit: batches waited %s of their time, mostly for %s.", percent(waited), worst.name), worst.advice}
}
