package page

import (
	"cmp"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
)

// The dimensions of the plan's graph, in pixels.
const (
	wideNode, narrowNode = 380, 244
	nodeHeight           = 92 // the height of a node that lists no steps
	stepHeight           = 20
	nodePadding          = 14
	columnGap, layerGap  = 16, 28
	letterWidth          = 7
)

// graph is the picture of a plan. Data flows from the top to the bottom.
type graph struct {
	Width, Height int
	NodeWidth     int
	Right         int // the x offset in a node at which its text ends
	Chain         bool
	Nodes         []*node
	Edges         []string // SVG paths
}

// node is a stage in a graph.
type node struct {
	X, Y, Height   int
	Class          string
	Name, Time     string
	Records, Bytes string
	Batches, Mark  string
	Bar            int // the stage's share of the time, in pixels
	Slowest        bool
	Steps          []stepLine
	layer          int
}

type stepLine struct {
	Y          int
	Name, Time string
}

func slotSeconds(s *pb.StageStats) float64 { return s.GetSlotTime().AsDuration().Seconds() }

// longestStages selects n stages, and returns them in the plan's order. It prefers running stages, and then the
// stages that took the longest.
func longestStages(n int, stages []*pb.StageStats) []*pb.StageStats {
	stages = first(n, slices.SortedStableFunc(slices.Values(stages), func(a, b *pb.StageStats) int {
		return cmp.Or(cmp.Compare(b.GetRunning(), a.GetRunning()), cmp.Compare(slotSeconds(b), slotSeconds(a)))
	}))
	slices.SortFunc(stages, func(a, b *pb.StageStats) int { return cmp.Compare(a.GetIndex(), b.GetIndex()) })
	return stages
}

func (r room) plan(all []*pb.StageStats) graph {
	stages := longestStages(max(r.of(40), 8), all)
	nodes, layers := layered(stages)
	g := graph{NodeWidth: narrowNode}
	columns := 1
	for _, layer := range layers {
		columns = max(columns, len(layer))
	}
	g.Chain = columns == 1
	if g.Chain {
		g.NodeWidth = wideNode
	}
	g.Width = columns*(g.NodeWidth+columnGap) + columnGap
	g.Right = g.NodeWidth - nodePadding
	var total, longest float64
	for _, s := range all {
		total += slotSeconds(s)
		longest = max(longest, slotSeconds(s))
	}
	for _, s := range stages {
		n := nodes[s.GetIndex()]
		n.describe(s, (g.NodeWidth-100)/letterWidth)
		n.Bar = scale(slotSeconds(s), total, g.NodeWidth-2*nodePadding)
		n.Slowest = longest < total && slotSeconds(s) == longest
		if n.Slowest {
			n.Mark = fmt.Sprintf("slowest, %d%%", scale(longest, total, 100))
		}
		g.Nodes = append(g.Nodes, n)
	}
	g.place(layers)
	for _, s := range stages {
		for _, read := range s.GetReads() {
			if from := nodes[read]; from != nil && read < s.GetIndex() {
				g.connect(from, nodes[s.GetIndex()])
			}
		}
	}
	return g
}

// layered makes a node for each stage, and arranges the nodes in layers. Each node goes into the layer above the
// highest stage that reads its output.
func layered(stages []*pb.StageStats) (map[uint32]*node, [][]*node) {
	nodes := map[uint32]*node{}
	var layers [][]*node // the bottom layer comes first
	lowest := map[uint32]int{}
	for _, s := range slices.Backward(stages) {
		layer, isRead := lowest[s.GetIndex()]
		if !isRead {
			layer = len(layers)
		}
		if layer == len(layers) {
			layers = append(layers, nil)
		}
		nodes[s.GetIndex()] = &node{layer: layer}
		layers[layer] = slices.Insert(layers[layer], 0, nodes[s.GetIndex()])
		for _, read := range s.GetReads() {
			lowest[read] = max(lowest[read], layer+1)
		}
	}
	slices.Reverse(layers)
	return nodes, layers
}

// describe sets a node's texts and height. Names are truncated to the given number of letters.
func (n *node) describe(s *pb.StageStats, letters int) {
	const maxSteps = 8
	c := s.GetCounters()
	n.Class = stageClass(s.GetIndex())
	n.Name = view.Clip(stageName(s), letters)
	n.Height = nodeHeight
	n.Time = seconds(slotSeconds(s))
	n.Batches = count(s.GetBatches(), "batch", "batches")
	n.Records = flow(c.GetRecordsIn(), c.GetRecordsOut(), func(n int64) string { return view.Compact(float64(n)) }) + " records"
	n.Bytes = flow(c.GetBytesIn(), c.GetBytesOut(), view.Size)
	switch {
	case s.GetRunning() > 0:
		n.Mark = number(s.GetRunning()) + " running"
	case !s.GetDone() && slotSeconds(s) == 0:
		n.Time = ""
		n.Records = "not started"
		n.Bytes = ""
		n.Batches = ""
		n.Height -= stepHeight
	}
	if len(s.GetSteps()) < 2 {
		return
	}
	for _, step := range first(maxSteps, s.GetSteps()) {
		n.Steps = append(n.Steps, stepLine{n.Height + 12, view.Clip(step.GetName(), letters), duration(step.GetTime())})
		n.Height += stepHeight
	}
	n.Height += 6
}

// flow formats the amounts of a stage's input and output as "in → out". If one amount is 0, it shows only the
// other.
func flow(in, out int64, format func(int64) string) string {
	if in == 0 || out == 0 {
		return format(in + out)
	}
	return format(in) + " → " + format(out)
}

// place centres each layer below the previous one.
func (g *graph) place(layers [][]*node) {
	y := 1
	pitch := g.NodeWidth + columnGap
	for _, layer := range layers {
		for i, n := range layer {
			n.X = (g.Width+columnGap-len(layer)*pitch)/2 + i*pitch
			n.Y = y
			g.Height = max(g.Height, y+n.Height+1)
		}
		y = g.Height + layerGap
	}
}

// connect adds an arrow between two nodes. If the arrow skips layers, it runs along the nearer side of the graph,
// to avoid the nodes in between.
func (g *graph) connect(from, to *node) {
	path := fmt.Sprintf("M%d %d", from.X+g.NodeWidth/2, from.Y+from.Height)
	if from.layer > to.layer+1 {
		side := columnGap / 4
		if to.X+g.NodeWidth/2 > g.Width/2 {
			side = g.Width - side
		}
		path += fmt.Sprintf("v7H%d", side)
	}
	g.Edges = append(g.Edges, path+fmt.Sprintf("V%dH%dV%dm-4-5 4 5 4-5", to.Y-layerGap/2, to.X+g.NodeWidth/2, to.Y-2))
}
