package sim

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// figure is a measurement of a workload.
type figure struct {
	name           string // includes the unit
	value          float64
	isHigherBetter bool
}

func secondsFigure(name string, d time.Duration) figure {
	return figure{name: name + " (s)", value: d.Seconds()}
}

func slotsFigure(name string, slots float64) figure {
	return figure{name: name + " (slots)", value: slots, isHigherBetter: true}
}

// runJob runs a job to its end. It returns the job's time, and its slot time, which includes any repeated work.
func (w *workloadWorld) runJob(j *workloadJob) []figure {
	return []figure{secondsFigure("time", w.await(w.submit(j))), secondsFigure("slot time", w.slotTime(j))}
}

// countLoadedModels runs a job to its end, and returns on how many workers its last stage has started a process.
func (w *workloadWorld) countLoadedModels(j *workloadJob) []figure {
	w.await(w.submit(j))
	hasModel := func(k *workloadWorker) bool {
		return slices.ContainsFunc(k.idleProcesses, func(p loadedProcess) bool { return p.stage == j.lastStage() })
	}
	return []figure{{name: "copies of the model", value: float64(countMatches(w.fleet, hasModel))}}
}

// runRival submits a job while another occupies the fleet, and returns the slots that it holds and that both hold.
func (w *workloadWorld) runRival(running, rival *workloadJob) []figure {
	w.submit(running)
	w.runFor(20 * time.Second)
	w.submit(rival)
	w.runFor(time.Minute)
	slots := w.measureSlots(5*time.Minute, running, rival)
	return []figure{slotsFigure("second job", slots[1]), slotsFigure("both jobs", slots[0]+slots[1])}
}

type namedWorkload struct {
	name string
	run  func(w *workloadWorld) []figure
}

// workloads lists the situations in which the scheduler is measured. They follow the guides: queries and shuffles, a
// program for each item, functions that call services or models, streams, and a cluster that several users share.
var workloads = []namedWorkload{
	{"short query", func(w *workloadWorld) []figure {
		w.addWorkers(4, workers.Hello{Slots: 8})
		return w.runJob(queryJob(4e9))
	}},
	{"query with a slow worker", func(w *workloadWorld) []figure {
		w.addWorkers(4, workers.Hello{Slots: 4})[3].speedFactor = 0.01
		return w.runJob(queryJob(5e9))
	}},
	{"query whose workers slow down", func(w *workloadWorld) []figure {
		fleet := w.addWorkers(16, workers.Hello{Slots: 4})
		j := w.submit(queryJob(30e9))
		w.runFor(2 * time.Second)
		for _, k := range fleet[:8] {
			k.speedFactor = 0.05
		}
		return []figure{secondsFigure("time", w.await(j))}
	}},
	{"query over a slow link", func(w *workloadWorld) []figure {
		w.addWorkers(4, workers.Hello{Slots: 4})
		j := queryJob(100e6)
		j.lastStage().linkBytesPerSecond = 5e6
		return w.runJob(j)
	}},
	{"query with a LIMIT", func(w *workloadWorld) []figure {
		w.addWorkers(4, workers.Hello{Slots: 8})
		j := queryJob(100e9)
		j.lastStage().PrefixLimit = new(int64(10))
		return w.runJob(j)
	}},
	{"Parquet file in a bucket", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 8})
		return w.runJob(parquetQueryJob(100, 2*time.Second))
	}},
	{"join with a lookup table", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 8})
		j := queryJob(10e9)
		j.lastStage().Cut = &workpb.CutPolicy{LeastBytes: 200e6} // every batch builds the hash table of these bytes
		j.lastStage().fixedCost = func(int64) time.Duration { return 2 * time.Second }
		return w.runJob(j)
	}},
	{"small shuffle through a bucket", func(w *workloadWorld) []figure {
		w.addWorkers(16, workers.Hello{Slots: 16})
		j := queryJob(1e9)
		j.lastStage().outputBytesPerPosition = 0.5
		j.lastStage().fixedCost = func(int64) time.Duration { return 50 * time.Millisecond } // creating the output's object
		j.thenShuffle(10 * time.Second).timePerInput = 5 * time.Millisecond
		return w.runJob(j)
	}},
	{"costly query over a small file", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 8})
		j := queryJob(200e3)
		j.lastStage().secondsPerPosition = 1 / 1e3
		return w.runJob(j)
	}},
	{"fuzzy join", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 16})
		j := queryJob(5e6)
		j.lastStage().outputBytesPerPosition = 1
		j.thenShuffle(20 * time.Minute)
		return w.runJob(j)
	}},
	{"shuffle through a bucket", func(w *workloadWorld) []figure {
		w.addWorkers(8, workers.Hello{Slots: 8})
		j := queryJob(100e9)
		j.lastStage().outputBytesPerPosition = 0.05
		j.thenShuffle(time.Minute).timePerInput = 5 * time.Millisecond
		return w.runJob(j)
	}},
	{"aggregate over a bucket", func(w *workloadWorld) []figure {
		w.addWorkers(8, workers.Hello{Slots: 8})
		j := queryJob(100e9)
		j.lastStage().outputBytesPerPosition = 0.001
		j.lastStage().Combine = &workpb.Step{}
		j.thenCollect(100 * time.Millisecond).timePerInput = 5 * time.Millisecond
		return w.runJob(j)
	}},
	{"query with a final sort", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 8})
		j := queryJob(2e9)
		j.lastStage().outputBytesPerPosition = 0.1
		j.thenCollect(10 * time.Second)
		return w.runJob(j)
	}},

	{"tiny batches", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 2})
		return w.runJob(itemJob(3000, time.Millisecond))
	}},
	{"tiny batches and a slow one", func(w *workloadWorld) []figure {
		// Two small jobs run at a time. One has a slow item, behind which the other's batches may be queued.
		w.addWorkers(2, workers.Hello{Slots: 1})
		var longest time.Duration
		for range 10 {
			j := itemJob(200, time.Millisecond)
			j.lastStage().slowPositions = map[int64]time.Duration{100: 3 * time.Second}
			w.submit(j)
			longest = max(longest, w.await(w.submit(itemJob(200, time.Millisecond))))
			w.await(j)
		}
		return []figure{secondsFigure("time", w.now), secondsFigure("longest time without a slow item", longest)}
	}},
	{"small jobs of one shape", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 2})
		start := w.now
		for range 2000 {
			j := itemJob(1, time.Millisecond)
			j.shape = "one item"
			w.submit(j)
		}
		for _, j := range w.jobs {
			w.await(j)
		}
		return []figure{secondsFigure("time", w.now-start)}
	}},
	{"items during an outage", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 8})
		w.serviceOutage = timeInterval{10 * time.Second, 2 * time.Minute}
		return w.runJob(itemJob(1000, time.Second))
	}},
	{"items while the store is full", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 8})
		w.fullStorePeriod = timeInterval{10 * time.Second, 2 * time.Minute}
		return w.runJob(itemJob(1000, time.Second))
	}},

	{"function with a fixed cost", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 4})
		j := functionJob(50_000, 10*time.Millisecond)
		j.lastStage().fixedCost = func(int64) time.Duration { return 2 * time.Second }
		return w.runJob(j)
	}},
	{"function with a LIMIT", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 4})
		j := functionJob(100_000, 10*time.Millisecond)
		j.lastStage().PrefixLimit = new(int64(1000))
		return w.runJob(j)
	}},
	{"batch function while workers join", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 4})
		j := w.submit(batchFunctionJob(200_000, 10*time.Millisecond))
		w.runFor(20 * time.Second)
		w.addWorkers(7, workers.Hello{Slots: 4})
		return []figure{secondsFigure("time", w.await(j))}
	}},
	{"function with a few slow records", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 4})
		j := functionJob(5000, time.Millisecond)
		j.lastStage().slowPositions = slowPositionsInRange(2500, 2508, 90*time.Second)
		return w.runJob(j)
	}},
	{"function whose records become slower", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 4})
		j := functionJob(100_000, 10*time.Microsecond)
		j.lastStage().slowPositions = slowPositionsInRange(50_000, 52_000, 50*time.Millisecond)
		return w.runJob(j)
	}},
	{"function that calls a flaky service", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 4})
		j := functionJob(2000, 100*time.Millisecond)
		j.lastStage().flakyInterval = 20
		return w.runJob(j)
	}},
	{"two models on one GPU", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 4, GPUs: 1})
		var last *workloadJob
		for range 2 {
			last = functionJob(5000, 20*time.Millisecond).needing(1, 1)
			last.lastStage().loadingTime = 10 * time.Second
			w.submit(last)
		}
		return []figure{secondsFigure("time", max(w.await(w.jobs[0]), w.await(last)))}
	}},
	{"pipeline with a model", func(w *workloadWorld) []figure {
		w.addWorkers(8, workers.Hello{Slots: 2})
		j := functionJob(5000, 200*time.Millisecond)
		j.thenCall(10*time.Millisecond, 2).loadingTime = 20 * time.Second
		return w.runJob(j)
	}},
	{"pipeline with slow calls before a model", func(w *workloadWorld) []figure {
		w.addWorkers(8, workers.Hello{Slots: 1})
		j := functionJob(100, 40*time.Second)
		j.thenCall(10*time.Millisecond, 1).loadingTime = 2 * time.Second
		return w.countLoadedModels(j)
	}},
	{"pipeline on workers with one slot", func(w *workloadWorld) []figure {
		w.addWorkers(4, workers.Hello{Slots: 1})
		j := functionJob(5000, 10*time.Millisecond)
		j.thenCall(time.Millisecond, 1).loadingTime = time.Second
		return w.countLoadedModels(j)
	}},

	{"GPU job beside a CPU job", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 4, GPUs: 1})
		w.addWorkers(2, workers.Hello{Slots: 8})
		w.submit(itemJob(16, 5*time.Minute))
		w.runFor(10 * time.Second)
		return w.runJob(itemJob(20, 5*time.Second).needing(4, 1))
	}},
	{"stream beside another user's jobs", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 4})
		stream := w.submit(streamJob().by("anna", 0))
		w.runFor(time.Second)
		w.submit(itemJob(endlessRecordCount, 3*time.Minute).by("anna", 0))
		w.runFor(time.Minute)
		w.submitRepeatedly(func() *workloadJob { return itemJob(1, time.Minute).by("ben", 0) })
		return []figure{slotsFigure("stream", w.measureSlots(10*time.Minute, stream)[0])}
	}},
	{"two users, one with --cpus 2", func(w *workloadWorld) []figure {
		w.addWorkers(8, workers.Hello{Slots: 8})
		return w.runRival(itemJob(endlessRecordCount, 8*time.Second).by("anna", 0), itemJob(endlessRecordCount, 8*time.Second).needing(2, 0).by("ben", 0))
	}},
	{"two users, one with batches that fill the only worker", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 16})
		return w.runRival(itemJob(endlessRecordCount, 8*time.Second).needing(16, 0).by("ben", 0), itemJob(endlessRecordCount, 8*time.Second).by("anna", 0))
	}},
	{"one user's two jobs, one with --cpus 4", func(w *workloadWorld) []figure {
		w.addWorkers(8, workers.Hello{Slots: 8})
		return w.runRival(itemJob(endlessRecordCount, 8*time.Second), itemJob(endlessRecordCount, 8*time.Second).needing(4, 0))
	}},
	{"urgent job with --gpus 1 --cpus 4", func(w *workloadWorld) []figure {
		w.addWorkers(16, workers.Hello{Slots: 8, GPUs: 1})
		return w.runRival(itemJob(endlessRecordCount, 20*time.Second), itemJob(endlessRecordCount, 8*time.Second).needing(4, 1).by("", 10))
	}},
	{"large batch behind a long item", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 8})
		w.submit(itemJob(1, 20*time.Minute).by("anna", 0))
		w.runFor(time.Second)
		large := w.submit(itemJob(1, time.Minute).needing(8, 0).by("ben", 0))
		w.runFor(time.Minute)
		small := w.submit(itemJob(100, 5*time.Second).by("cy", 0))
		return []figure{secondsFigure("time of the small job", w.await(small)), secondsFigure("time of the large job", w.await(large))}
	}},
	{"large batch beside a long item", func(w *workloadWorld) []figure {
		w.addWorkers(2, workers.Hello{Slots: 4})
		w.submit(itemJob(1, 20*time.Minute).by("anna", 0))
		w.runFor(time.Second)
		w.submit(itemJob(endlessRecordCount, 10*time.Second).by("cy", 0))
		w.runFor(time.Minute)
		return w.runJob(itemJob(1, time.Minute).needing(4, 0).by("ben", 0))[:1]
	}},
	{"batch that needs a whole worker", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 4})
		large := itemJob(1, 10*time.Minute).by("anna", 0)
		large.lastStage().needsWholeWorker = true
		w.submit(large)
		w.runFor(10 * time.Second)
		small := w.submit(itemJob(100, 10*time.Second).by("ben", 0))
		return []figure{secondsFigure("time of the small job", w.await(small)), secondsFigure("time of the large job", w.await(large))}
	}},

	{"queue of equal jobs", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 1})
		for range 200 { // they arrive twice as fast as they can run
			w.submit(itemJob(1, time.Second))
			w.runFor(500 * time.Millisecond)
		}
		var longest time.Duration
		for _, j := range w.jobs {
			longest = max(longest, w.await(j))
		}
		return []figure{secondsFigure("longest time", longest)}
	}},
	{"long job among short ones", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 1})
		long := w.submit(itemJob(endlessRecordCount, 500*time.Millisecond))
		w.runFor(3 * time.Second)
		for range 6 {
			w.submitRepeatedly(func() *workloadJob { return itemJob(1, 500*time.Millisecond) })
		}
		return []figure{slotsFigure("long job", w.measureSlots(2*time.Minute, long)[0])}
	}},
	{"urgent job behind its user's long items", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 2})
		w.submit(itemJob(2, 10*time.Minute).by("", -1000))
		w.runFor(3 * time.Second)
		return w.runJob(itemJob(1, time.Second).by("", 1000))[:1]
	}},
	{"urgent job with tiny batches beside long items", func(w *workloadWorld) []figure {
		w.addWorkers(1, workers.Hello{Slots: 8})
		w.submit(itemJob(7, time.Hour).by("", -1000))
		w.runFor(3 * time.Second)
		return w.runJob(itemJob(5000, 20*time.Millisecond).by("", 1000))[:1]
	}},
}
