package sqlrewrite

import (
	"slices"

	pg_query "github.com/pganalyze/pg_query_go/v6"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// usesOnlyKeys reports whether a statement cannot see the values of a list in FROM, as in SELECT count(*) FROM
// raftable() WHERE key LIKE 'a%'. It is enough to search the innermost statement around the list, because the outer
// statements see only its output columns.
func (w *rewriter) usesOnlyKeys(t *target, f *pg_query.RangeFunction) bool {
	list := newRelation(f.Alias, t.function.name, false)
	w.lists++
	if list == nil || w.lists > maxRestricted {
		return false
	}

	for n := 2; ; n++ {
		at := t.last(n).node
		switch s := at.Interface().(type) {
		case *pg_query.JoinExpr:
			// A join can compare the value without a column reference, and its alias can rename the value.
			if s.IsNatural || s.Alias != nil || slices.ContainsFunc(s.UsingClause, list.isValueName) {
				return false
			}
		case *pg_query.SelectStmt:
			outputsValue := hasStar(s.TargetList) && !ignoresOutput(t.last(n+1), s)
			return !outputsValue && !list.namesValue(w.columnRefs(at), sortedAliases(s))
		case interface{ GetReturningList() []*pg_query.Node }: // UPDATE, DELETE and MERGE
			return !hasStar(s.GetReturningList()) && !list.namesValue(w.columnRefs(at), nil)
		default:
			return false
		}
	}
}

// hasStar reports whether one of the output columns is a star without a relation's name.
func hasStar(targets []*pg_query.Node) bool {
	return slices.ContainsFunc(targets, func(n *pg_query.Node) bool {
		fields := n.GetResTarget().GetVal().GetColumnRef().GetFields()
		return len(fields) == 1 && fields[0].GetAStar() != nil
	})
}

// ignoresOutput reports whether the output columns of sel have no effect, as in EXISTS (SELECT * FROM raftable()).
// parent is the node around sel.
func ignoresOutput(parent ancestor, sel *pg_query.SelectStmt) bool {
	link, _ := parent.node.Interface().(*pg_query.SubLink)
	return link.GetSubLinkType() == pg_query.SubLinkType_EXISTS_SUBLINK &&
		hasOnly(sel, "target_list", "from_clause", "where_clause", "limit_count", "limit_option", "op")
}

// columnRefs returns the column references in a statement and its subqueries. The search is slow, so all lists of a
// statement share its result.
func (w *rewriter) columnRefs(statement protoreflect.Message) []*pg_query.ColumnRef {
	refs, known := w.references[statement.Interface()]
	if known {
		return refs
	}

	anyNode(statement, func(m protoreflect.Message) (found, skip bool) {
		ref, ok := m.Interface().(*pg_query.ColumnRef)
		if ok {
			refs = append(refs, ref)
		}
		return false, ok
	})
	if w.references == nil {
		w.references = map[protoreflect.ProtoMessage][]*pg_query.ColumnRef{}
	}
	w.references[statement.Interface()] = refs
	return refs
}

// namesValue reports whether one of the column references may include the list's value. It skips those in ignored.
func (r *relation) namesValue(refs []*pg_query.ColumnRef, ignored map[*pg_query.ColumnRef]bool) bool {
	return slices.ContainsFunc(refs, func(ref *pg_query.ColumnRef) bool {
		return !ignored[ref] && r.mayIncludeValue(ref.Fields)
	})
}

// mayIncludeValue reports whether a column reference may include the list's value. For the list r, that applies to
// value and r.value, and to the whole row: r, r.*, and r.f, which can call the function f. The caller must check for a
// star without a relation's name.
func (r *relation) mayIncludeValue(fields []*pg_query.Node) bool {
	if places, _ := r.find(fields); slices.Equal(places, []int{0}) {
		return false
	}
	namesList := slices.ContainsFunc(fields, func(n *pg_query.Node) bool { return n.GetString_().GetSval() == r.name })
	return namesList || (len(fields) == 1 && r.isValueName(fields[0]))
}

func (r *relation) isValueName(n *pg_query.Node) bool {
	return n.GetString_().GetSval() == r.columns[1]
}

// sortedAliases returns the items of ORDER BY that only name an output column, as in SELECT key AS value … ORDER BY
// value. In GROUP BY, such a name would refer to the list's column.
func sortedAliases(sel *pg_query.SelectStmt) map[*pg_query.ColumnRef]bool {
	aliases := map[string]bool{}
	for _, n := range sel.TargetList {
		aliases[n.GetResTarget().GetName()] = true
	}

	items := map[*pg_query.ColumnRef]bool{}
	for _, n := range sel.SortClause {
		if ref := n.GetSortBy().GetNode().GetColumnRef(); len(ref.GetFields()) == 1 && aliases[lastName(ref.Fields)] {
			items[ref] = true
		}
	}
	return items
}
