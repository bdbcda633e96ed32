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

// Workers report how long each attempt has waited for the network, and for which kind of link. If that is most of a
// stage's time, detectSlowNetworkLink names the most specific cause that the evidence supports: the link of one worker,
// the link of one host in a shuffle, or else the kind of link for which the attempts have waited longest.

// slowLinkKind is the kind of finding that blames a slow network link.
const slowLinkKind = "link"

// networkLinkDescriptions has, for each kind of network link, a description and the advice to give if that link is
// slow.
var networkLinkDescriptions = [...]struct{ name, advice string }{
	workpb.Link_LINK_COORDINATOR: {"the link to the coordinator, which carries their outputs and uploaded files",
		"Give the coordinator a bucket as --store that the workers can reach, and put large input there instead of uploading it. " +
			"Outputs of programs and functions always use this link. " +
			"Shuffle data passes through the coordinator only after the job has restarted twice, " +
			"or if a worker has no partner, is lost or draining, is out of disk space, or can't be reached at its --exchange-port."},
	workpb.Link_LINK_STORE: {"the link to the store",
		"Use a --store that is nearer to the workers, or has more bandwidth. Filter or aggregate earlier, so that less data goes there."},
	workpb.Link_LINK_ORIGIN: {"the link to the machine that runs --ssh, which has the job's files",
		"Put the input and the output in a bucket, or on the hosts' own shared disk with `millrace up ssh --data-root`. " +
			"A small job may be faster without --ssh."},
	workpb.Link_LINK_BUCKET: {"the link to the bucket or web server that has the job's files",
		"Run the job nearer to that server, or send fewer bytes: compress the files, or use Parquet."},
	workpb.Link_LINK_WORKER: {"the links between workers",
		"Filter, aggregate or drop columns before a join or a sort, or use machines with faster links."},
}

// kindsHiddenBySlowLink lists the kinds of findings that are hidden if a slow network link has cost the job more time
// than they have. Their advice would be misleading in that case.
var kindsHiddenBySlowLink = []string{"no_slot", "retries", "concurrency", "slow_worker", "straggler"}

// NetworkWaitTimes is the total time that attempts have waited for each kind of link.
type NetworkWaitTimes [len(networkLinkDescriptions)]time.Duration

// Add adds the time that one attempt has waited for a link. It ignores a nil argument and an unknown kind of link.
func (t *NetworkWaitTimes) Add(wait *workpb.NetworkWait) {
	if link := int(wait.GetLink()); link > 0 && link < len(t) {
		t[link] += wait.GetTime().AsDuration()
	}
}

func detectSlowNetworkLink(e *stageEvidence) finding {
	var times NetworkWaitTimes
	var all time.Duration
	for link := range times {
		times[link] = e.networkWaits[link] + e.RunningNetworkWaits[link]
		all += times[link]
	}
	waited := durationShare(all, e.attemptTime+e.RunningBatchTime)
	if waited <= waitShareThreshold {
		return finding{}
	}
	timeLost := scaleDuration(e.activeTime, waited)

	if worker, relativeSpeed, ok := e.workerWithSlowNetwork(); ok {
		return finding{
			timeLost: timeLost,
			text: fmt.Sprintf("The network is the limit: the link to worker %s took %.0f times as long as the others for the same work.",
				worker, 1/relativeSpeed),
			advice: "Check that machine's network, or leave it out.",
		}
	}

	link := workpb.Link(slices.Index(times[:], slices.Max(times[:])))
	worst := networkLinkDescriptions[link]
	if host := e.hostWithSlowNetwork(); link == workpb.Link_LINK_WORKER && host != "" {
		worst.name = "the link of host " + host
		worst.advice = "Check that machine's network, or leave it out: `millrace workers drain` stops its workers."
	}
	return finding{
		timeLost: timeLost,
		text:     fmt.Sprintf("The network is the limit: batches waited %s of their time, mostly for %s.", formatPercent(waited), worst.name),
		advice:   worst.advice,
	}
}

// One host's link limits an exchange if the host is at one end of more than slowHostWaitShare of the waiting time, and
// of slowHostWaitRatio times as much as any other host. Each wait has two ends, so among few hosts a large share is
// normal.
const slowHostWaitShare, slowHostWaitRatio = 2.0 / 3, 1.5

// hostWithSlowNetwork returns the host whose link limits the exchange between workers, or "" if there is none.
func (e *stageEvidence) hostWithSlowNetwork() string {
	waits := e.shuffleFetchWaitByHost
	hosts := slices.SortedFunc(maps.Keys(waits), func(a, b string) int { return cmp.Compare(waits[b], waits[a]) })
	if len(hosts) < 2 {
		return ""
	}

	longest, secondLongest := waits[hosts[0]], waits[hosts[1]]
	if durationShare(longest, e.shuffleFetchWait) > slowHostWaitShare && longest > scaleDuration(secondLongest, slowHostWaitRatio) {
		return hosts[0]
	}
	return ""
}

// One worker's network link is the bottleneck if two conditions hold. The worker accounts for more than
// slowLinkWaitShare of the network wait of all workers. And its transfer speed is below slowLinkSpeedRatio
// times the speed of the other workers.
const slowLinkWaitShare, slowLinkSpeedRatio = 0.5, 0.2

// workerWithSlowNetwork returns the worker whose own network link is the bottleneck, if any, and its speed relative to
// the other workers. A slow link that all workers share doesn't count, because it slows them all equally.
func (e *stageEvidence) workerWithSlowNetwork() (worker model.WorkerID, relativeSpeed float64, ok bool) {
	// Partitions differ in size, so the workers' speeds can't be compared in such a stage.
	if !model.PositionsIdentifyRecords(e.stagePlan) {
		return "", 0, false
	}

	byWorker := map[model.WorkerID]batchTotals{}
	var all batchTotals
	for id, w := range e.totalsByWorker {
		byWorker[id] = w.networkWaitTotals
		all = all.plus(w.networkWaitTotals)
	}
	for _, b := range e.BatchesDelayedByNetwork {
		byWorker[b.Worker] = byWorker[b.Worker].plus(b.networkWaitTotals())
		all = all.plus(b.networkWaitTotals())
	}

	// Map order doesn't affect the result, because only one worker can have more than half of the time.
	for id, own := range byWorker {
		rest := all.minus(own)
		waitsMost := durationShare(own.elapsed, all.elapsed) > slowLinkWaitShare
		isMuchSlower := rest.elapsed > 0 && own.positionsPerSecond() < slowLinkSpeedRatio*rest.positionsPerSecond()
		if waitsMost && isMuchSlower {
			return id, own.positionsPerSecond() / rest.positionsPerSecond(), true
		}
	}
	return "", 0, false
}
