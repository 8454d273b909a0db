package main

import (
	"fmt"
	"math"
	"slices"
)

// bar is a limit for the ratio of two candidates. ratios has the ratio of each pair of simultaneous runs, which the
// same disturbances affect.
type bar struct {
	ratios []float64
	limit  float64
	most   bool // limit is the maximum; otherwise it is the minimum
}

// atLeast and atMost return a bar for the ratio of a to b.
func atLeast(limit float64, a, b []float64) bar { return bar{ratios(a, b), limit, false} }
func atMost(limit float64, a, b []float64) bar  { return bar{ratios(a, b), limit, true} }

func ratios(a, b []float64) (all []float64) {
	for i := range a {
		all = append(all, a[i]/b[i])
	}
	return all
}

// margin returns the distance of a ratio from the limit. It is negative if the ratio violates the limit.
func (b bar) margin(ratio float64) float64 {
	if b.most {
		return b.limit - ratio
	}
	return ratio - b.limit
}

// worse returns the bar with the smaller margin.
func worse(a, b bar) bar {
	if a.ratios == nil || b.margin(median(b.ratios)) < a.margin(median(a.ratios)) {
		return b
	}
	return a
}

// spread returns the bounds that contain the true median in at least 93 of 100 cases. With fewer than 8 runs,
// they are the smallest and the largest run. With fewer than 5 runs, they are less certain.
func spread(runs []float64) (low, high float64) {
	runs = slices.Sorted(slices.Values(runs))
	// Each run is below the median with a probability of 50 %. The run with index i is above the median if
	// at most i runs are below it.
	i := 0
	ways := 1.0  // in which exactly i runs can be below the median
	below := 1.0 // the same for at most i runs
	for all := math.Exp2(float64(len(runs))); i < len(runs)/2; i++ {
		ways *= float64(len(runs)-i) / float64(i+1)
		below += ways
		if below/all > 0.0355 {
			break
		}
	}
	return runs[i], runs[len(runs)-1-i]
}

// String returns the median and the spread, and whether the bar is missed. If there are no runs, one of the two
// candidates is not installed.
func (b bar) String() string {
	if b.ratios == nil {
		return "not installed"
	}
	low, high := spread(b.ratios)
	return fmt.Sprintf("%.2f (%.2f–%.2f)", median(b.ratios), low, high) + b.missed()
}

// missedMark follows a figure that misses its target. It is for developers, so it is not written into the page.
const missedMark = ", **missed**"

func (b bar) missed() string {
	if low, high := spread(b.ratios); b.margin(low) < 0 && b.margin(high) < 0 {
		return missedMark
	}
	return ""
}
