package bottleneck

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// linkKind is the kind of finding that blames a slow network link.
const linkKind = "link"

// links has, for each kind of network link, a description and the advice to give if that link is slow.
var links = [...]struct{ name, advice string }{
	workpb.Link_LINK_COORDINATOR: {"the link to the coordinator, which carries their outputs and uploaded files",
		"Give the coordinator a bucket as --store that the workers can reach, and put large input there instead of uploading it. " +
			"Outputs of programs and functions always use this link. " +
			"Shuffle data passes through the coordinator only after the job has restarted twice, " +
			"or if a worker has no partner, is lost or draining, is out of disk space, or can't be reached at its --exchange-port."},
	workpb.Link_LINK_STORE: {"the link to the store",
		"Use a --store that is nearer to the workers, or has more bandwidth. Filter or aggregate earlier, so that less data goes there."},
	workpb.Link_LINK_ORIGIN: {"the link to the machine that runs --ssh, which has the job's files",
		"Put the input and the output in a bucket, or on the hosts' own shared disk with `millrace up ssh --data-root`. A small job may be faster without --ssh."},
	workpb.Link_LINK_BUCKET: {"the link to the bucket or web server that has the job's files",
		"Run the job nearer to that server, or send fewer bytes: compress the files, or use Parquet."},
	workpb.Link_LINK_WORKER: {"the links between workers",
		"Filter, aggregate or drop columns before a join or a sort, or use machines with faster links."},
}

// hiddenByLink lists the kinds of findings that are hidden if a slow network link has cost the job more time than
// they have. Their advice would be misleading in that case.
var hiddenByLink = []string{"no_slot", "retries", "concurrency", "slow_worker", "straggler"}

// LinkTimes is the total time that attempts have waited for each kind of link.
type LinkTimes [len(links)]time.Duration

// Add adds the time that one attempt has waited for a link. It ignores a nil argument and an unknown kind of link.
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
	if worker, speed := e.narrowLink(); worker != "" {
		return finding{scale(e.active, waited), fmt.Sprintf("The network is the limit: the link to worker %s took %.0f times as long as the others for the same work.", worker, 1/speed),
			"Check that machine's network, or leave it out."}
	}
	link := workpb.Link(slices.Index(times[:], slices.Max(times[:])))
	worst := links[link]
	if host := e.narrowHost(); link == workpb.Link_LINK_WORKER && host != "" {
		worst.name = "the link of host " + host
		worst.advice = "Check that machine's network, or leave it out: `millrace workers drain` stops its workers."
	}
	return finding{scale(e.active, waited), fmt.Sprintf("The network is the limit: batches waited %s of their time, mostly for %s.", percent(waited), worst.name), worst.advice}
}

// One host's link limits an exchange if the host is at one end of more than hostShare of the waiting time, and of
// hostLead times as much as any other host. Each wait has two ends, so among few hosts a large share is normal.
const hostShare, hostLead = 2.0 / 3, 1.5

// narrowHost returns the host whose link limits the exchange between workers, or "" if there is none.
func (e *evidence) narrowHost() string {
	hosts := slices.SortedFunc(maps.Keys(e.byHost), func(a, b string) int { return cmp.Compare(e.byHost[b], e.byHost[a]) })
	if len(hosts) < 2 {
		return ""
	}
	most := e.byHost[hosts[0]]
	if share(most, e.fetching) > hostShare && most > scale(e.byHost[hosts[1]], hostLead) {
		return hosts[0]
	}
	return ""
}

// One worker's network link is the bottleneck if two conditions hold. The worker accounts for more than
// narrowShare of the time that all workers spend on links. And its transfer speed is below narrowSpeed times the
// speed of the other workers.
const narrowShare, narrowSpeed = 0.5, 0.2

// narrowLink returns the worker whose own network link is the bottleneck, or "" if there is none. It also returns
// that worker's speed relative to the other workers. A slow link that all workers share doesn't count, because it
// slows them all equally.
func (e *evidence) narrowLink() (model.WorkerID, float64) {
	// Partitions differ in size, so the workers' speeds can't be compared in such a stage.
	if !model.HasRecords(e.stage) {
		return "", 0
	}
	each := map[model.WorkerID]total{}
	all := total{}
	for id, w := range e.workers {
		each[id], all = w.onLink, all.plus(w.onLink)
	}
	for _, b := range e.HeldUp {
		each[b.Worker], all = each[b.Worker].plus(b.linkTotal()), all.plus(b.linkTotal())
	}
	// Map order doesn't affect the result, because only one worker can have more than half of the time.
	for id, own := range each {
		rest := all.minus(own)
		if share(own.took, all.took) > narrowShare && rest.took > 0 && own.speed() < narrowSpeed*rest.speed() {
			return id, own.speed() / rest.speed()
		}
	}
	return "", 0
}
