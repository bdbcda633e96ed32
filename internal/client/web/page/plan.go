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
	wideNodeWidth, narrowNodeWidth = 380, 244
	nodeHeight                     = 92 // the height of a node that lists no steps
	stepHeight                     = 20
	nodePadding                    = 14
	columnGap, layerGap            = 16, 28
	charWidth                      = 7
)

// planGraph is the picture of a plan. Data flows from the top to the bottom.
type planGraph struct {
	Width, Height int
	NodeWidth     int
	TextEndX      int // the x offset in a node at which its text ends
	IsLinear      bool
	Nodes         []*stageNode
	Edges         []string // SVG paths
}

// stageNode is a stage in a graph.
type stageNode struct {
	X, Y, Height         int
	Class                string
	Name, Time           string
	Records, Bytes       string
	Batches, StatusLabel string
	Bar                  int // the stage's share of the time, in pixels
	Slowest              bool
	Steps                []stepLine
	layer                int
}

type stepLine struct {
	Y          int
	Name, Time string
}

func slotSeconds(s *pb.StageStats) float64 { return s.GetSlotTime().AsDuration().Seconds() }

// longestStages selects n stages, and returns them in the plan's order. It prefers running stages, and then the
// stages that took the longest.
func longestStages(n int, stages []*pb.StageStats) []*pb.StageStats {
	stages = firstN(n, slices.SortedStableFunc(slices.Values(stages), func(a, b *pb.StageStats) int {
		return cmp.Or(cmp.Compare(b.GetRunning(), a.GetRunning()), cmp.Compare(slotSeconds(b), slotSeconds(a)))
	}))
	slices.SortFunc(stages, func(a, b *pb.StageStats) int { return cmp.Compare(a.GetIndex(), b.GetIndex()) })
	return stages
}

// buildPlanGraph lays out the most important stages of a plan; see longestStages.
func (ls limitScale) buildPlanGraph(all []*pb.StageStats) planGraph {
	stages := longestStages(max(ls.apply(40), 8), all)
	nodes, layers := arrangeInLayers(stages)

	g := planGraph{NodeWidth: narrowNodeWidth}
	columns := 1
	for _, layer := range layers {
		columns = max(columns, len(layer))
	}
	g.IsLinear = columns == 1
	if g.IsLinear {
		g.NodeWidth = wideNodeWidth
	}
	g.Width = columns*(g.NodeWidth+columnGap) + columnGap
	g.TextEndX = g.NodeWidth - nodePadding

	// Fill in the nodes. The shares of time refer to all stages, including those that aren't drawn.
	var total, longest float64
	for _, s := range all {
		total += slotSeconds(s)
		longest = max(longest, slotSeconds(s))
	}
	for _, s := range stages {
		n := nodes[s.GetIndex()]
		n.fillFromStats(s, (g.NodeWidth-100)/charWidth) // leave 100 pixels for the padding and the time
		n.Bar = scaleToLength(slotSeconds(s), total, g.NodeWidth-2*nodePadding)
		n.Slowest = longest < total && slotSeconds(s) == longest // only if another stage has taken time too
		if n.Slowest {
			n.StatusLabel = fmt.Sprintf("slowest, %d%%", scaleToLength(longest, total, 100))
		}
		g.Nodes = append(g.Nodes, n)
	}

	g.positionNodes(layers)
	for _, s := range stages {
		for _, read := range s.GetReads() {
			if from := nodes[read]; from != nil && read < s.GetIndex() {
				g.addEdge(from, nodes[s.GetIndex()])
			}
		}
	}
	return g
}

// arrangeInLayers makes a node for each stage, and arranges the nodes in layers. Each node goes into the layer above
// the highest stage that reads its output.
func arrangeInLayers(stages []*pb.StageStats) (map[uint32]*stageNode, [][]*stageNode) {
	nodes := map[uint32]*stageNode{}
	var layers [][]*stageNode  // the bottom layer comes first
	lowest := map[uint32]int{} // by stage: the lowest layer that is above all of its readers
	for _, s := range slices.Backward(stages) {
		layer, isRead := lowest[s.GetIndex()]
		if !isRead {
			layer = len(layers)
		}
		if layer == len(layers) {
			layers = append(layers, nil)
		}
		nodes[s.GetIndex()] = &stageNode{layer: layer}
		layers[layer] = slices.Insert(layers[layer], 0, nodes[s.GetIndex()])
		for _, read := range s.GetReads() {
			lowest[read] = max(lowest[read], layer+1)
		}
	}
	slices.Reverse(layers)
	return nodes, layers
}

// fillFromStats sets a node's texts and height. Names are truncated to maxNameChars.
func (n *stageNode) fillFromStats(s *pb.StageStats, maxNameChars int) {
	const maxSteps = 8
	c := s.GetCounters()
	n.Class = stageCSSClass(s.GetIndex())
	n.Name = view.Truncate(stageName(s), maxNameChars)
	n.Height = nodeHeight
	n.Time = formatSeconds(slotSeconds(s))
	n.Batches = formatCount(s.GetBatches(), "batch", "batches")
	n.Records = formatInOut(c.GetRecordsIn(), c.GetRecordsOut(),
		func(n int64) string { return view.FormatCompact(float64(n)) }) + " records"
	n.Bytes = formatInOut(c.GetBytesIn(), c.GetBytesOut(), view.FormatBytes)

	switch {
	case s.GetRunning() > 0:
		n.StatusLabel = formatInt(s.GetRunning()) + " running"
	case !s.GetDone() && slotSeconds(s) == 0:
		n.Time = ""
		n.Records = "not started"
		n.Bytes = ""
		n.Batches = ""
		n.Height -= stepHeight
	}

	// List the steps only if there are several.
	if len(s.GetSteps()) < 2 {
		return
	}
	for _, step := range firstN(maxSteps, s.GetSteps()) {
		n.Steps = append(n.Steps, stepLine{n.Height + 12, view.Truncate(step.GetName(), maxNameChars), formatDuration(step.GetTime())})
		n.Height += stepHeight
	}
	n.Height += 6
}

// formatInOut formats the amounts of a stage's input and output as "in → out". If one amount is 0, it shows only the
// other.
func formatInOut(in, out int64, format func(int64) string) string {
	if in == 0 || out == 0 {
		return format(in + out)
	}
	return format(in) + " → " + format(out)
}

// positionNodes centres each layer below the previous one.
func (g *planGraph) positionNodes(layers [][]*stageNode) {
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

// addEdge adds an arrow between two nodes. If the arrow skips layers, it runs along the nearer side of the graph,
// to avoid the nodes in between.
func (g *planGraph) addEdge(from, to *stageNode) {
	path := fmt.Sprintf("M%d %d", from.X+g.NodeWidth/2, from.Y+from.Height)
	if from.layer > to.layer+1 {
		side := columnGap / 4
		if to.X+g.NodeWidth/2 > g.Width/2 {
			side = g.Width - side
		}
		path += fmt.Sprintf("v7H%d", side)
	}
	// Go down to the gap above the target, across to its centre, and down to its edge, and then draw the arrowhead.
	g.Edges = append(g.Edges, path+fmt.Sprintf("V%dH%dV%dm-4-5 4 5 4-5", to.Y-layerGap/2, to.X+g.NodeWidth/2, to.Y-2))
}
