// Command gradient trains a small model in rounds, by iterative parameter mixing
// (McDonald et al., NAACL 2010). In each round, every batch improves the model by
// stochastic gradient descent over its own points. The next stage averages the
// batches' models, weighted by their numbers of points. The job file repeats both
// stages until the model stops changing.
//
//	go run ./examples/gradient run examples/gradient/job.yaml
package main

import (
	"context"

	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/worker"
)

// point is one observation. It also carries the model from the previous round.
type point struct {
	X         float64 `json:"x"`
	Y         float64 `json:"y"`
	Slope     float64 `json:"slope"`
	Intercept float64 `json:"intercept"`
}

// model is y = Slope·x + Intercept, with the number of points that it was fitted to.
type model struct {
	Slope     float64 `json:"slope"`
	Intercept float64 `json:"intercept"`
	Points    int64   `json:"points"`
}

// rate is the learning rate: the size of a step along the gradient.
const rate = 0.02

// train improves the model with one pass over a batch.
func train(_ context.Context, batch *worker.Input[point], emit func(model)) error {
	var m model
	for p := range batch.All() {
		m.Points++
		if m.Points == 1 {
			m.Slope = p.Slope
			m.Intercept = p.Intercept
		}
		miss := m.Slope*p.X + m.Intercept - p.Y
		m.Slope -= rate * miss * p.X
		m.Intercept -= rate * miss
	}
	batch.Count("points", m.Points)
	emit(m)
	return nil
}

// average combines the models of all batches.
func average(_ context.Context, batch *worker.Input[model], emit func(model)) error {
	var sum model
	for m := range batch.All() {
		sum.Slope += m.Slope * float64(m.Points)
		sum.Intercept += m.Intercept * float64(m.Points)
		sum.Points += m.Points
	}
	if sum.Points == 0 {
		return nil
	}
	sum.Slope /= float64(sum.Points)
	sum.Intercept /= float64(sum.Points)
	emit(sum)
	return nil
}

func main() { cli.Main(worker.Batch("train", train), worker.Batch("average", average)) }
