import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Types;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.Collectors;

/** Follows the table from one node to the next, and prints the copy that it has made. */
public class Follow {
    public static void main(String[] args) throws SQLException {
        String[] nodes = System.getenv("NODES").split(" ");
        Map<String, String> copy = new TreeMap<>();
        Long since = 1L; // too long ago: the first answer is an error
        for (int turn = 0; !copy.containsKey("end"); turn++) {
            String url = "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + nodes[turn % nodes.length] + "/" + System.getenv("PGDATABASE");
            try (Connection db = DriverManager.getConnection(url, System.getenv("PGUSER"), System.getenv("PGPASSWORD"));
                 PreparedStatement connected = db.prepareStatement("SELECT raftable('connected', ?)");
                 PreparedStatement changes = db.prepareStatement("SELECT revision, key, value FROM raftable_changes(?, timeout_ms => 1000)")) {
                connected.setString(1, String.valueOf(turn));
                connected.execute();
                for (int i = 0; i < 10 && !copy.containsKey("end"); i++) {
                    changes.setObject(1, since, Types.BIGINT);
                    try (ResultSet r = changes.executeQuery()) {
                        while (r.next()) {
                            String key = r.getString("key"), value = r.getString("value");
                            if (key == null) since = r.getLong("revision");
                            else if (value == null) copy.remove(key);
                            else copy.put(key, value);
                        }
                    } catch (SQLException e) {
                        if (!e.getSQLState().equals("72000")) throw e;
                        copy.clear();
                        since = null;
                    }
                }
            }
        }
        // No key or value of the test has anything that JSON would quote.
        System.out.println(copy.entrySet().stream().map(e -> "\"" + e.getKey() + "\":\"" + e.getValue() + "\"").collect(Collectors.joining(",", "{", "}")));
    }
}
