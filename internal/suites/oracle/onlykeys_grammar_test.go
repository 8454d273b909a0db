package oracle

// keysOnly returns a query that counts or lists the keys of a list, so that PostgreSQL needs no values. Sometimes one
// of its expressions, or a join, uses the value after all. ordered reports whether its rows have a fixed order.
func (g *grammar) keysOnly() (text string, ordered bool) {
	list, key, value := "raftable() r", "key", "value"
	switch g.r.IntN(6) {
	case 0:
		list, key, value = "raftable() AS r (c, d)", "c", "d"
	case 1:
		list, key, value = "raftable() AS r (value, key)", "value", "key"
	case 2:
		list = "raftable() WITH ORDINALITY r"
	}

	column := func() string {
		if !g.oneIn(6) {
			return g.pick("", "r.") + key
		}
		return g.pick(value, "r."+value, "(r)."+value, value+"(r)", "r::text", "to_json(r.*)::text", "r.to_json::text",
			"(SELECT "+value+")", "(SELECT r."+value+" FROM t WHERE t.id = 1)")
	}

	from := " FROM " + list
	if g.oneIn(3) {
		other := "(SELECT id, flag AS " + g.pick(key, value) + " FROM t) o"
		from = " FROM " + g.pick(list+" NATURAL JOIN "+other, other+" JOIN "+list+" USING ("+g.pick(key, value)+")",
			"t LEFT JOIN "+list+" ON "+column()+" = t.k", list+", LATERAL (SELECT "+column()+" AS l) l",
			"("+list+" CROSS JOIN t) AS r ("+key+", "+value+")")
	}
	if g.oneIn(2) {
		from += " WHERE " + column() + g.restriction()
	}

	alias := g.pick("alias", key, value, "r")
	switch g.r.IntN(7) {
	case 0:
		return "SELECT count(" + g.pick("*", "*", "DISTINCT "+column()) + ")" + from, true
	case 1:
		return "SELECT EXISTS (SELECT " + g.pick("", "1", "*", "DISTINCT *", column()) + from +
			g.pick("", "", " LIMIT 1", " OFFSET 2") + ")", true
	case 2:
		return "SELECT left(" + column() + ", 1) AS " + alias + ", count(*)" + from + " GROUP BY " +
			g.pick("1", alias, "1, "+alias), false
	case 3:
		return "SELECT " + column() + " AS " + alias + from + " ORDER BY " + alias + g.pick("", " DESC", " || ''") + ", 1" +
			g.pick("", " LIMIT 3"), true
	case 4:
		return "SELECT " + g.pick("count(*)", "max(s::text)") + " FROM (SELECT " + g.pick("*", "r.*", column()) + from +
			") s", true
	case 5:
		return "SELECT count(*), (SELECT max(" + g.pick("key", "value") + ") FROM raftable())" + from, true
	}
	return "SELECT " + g.pick("", "DISTINCT ") + column() + from, false
}
